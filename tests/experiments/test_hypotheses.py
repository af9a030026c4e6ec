"""Confidence intervals have their stated coverage, and claims are decided by their rules."""

import numpy as np
import pytest
from scipy import stats

from experiments import tables as named_tables
from experiments.thesis.agreement import between_two_runs, prediction_radius
from experiments.thesis.hypotheses import CONFIDENCE, HYPOTHESES, LOOKS, Hypothesis, findings, verdict
from experiments.thesis.intervals import contrast
from experiments.thesis.requirements import Difference, Evidence, NonZero, ShareOfBytes, Verdict
from gossip_jax.runner.report.results import Results
from tests.support.fabricated import write_run

MNIST = named_tables.load("mnist_protocols")
PAIR = {"EG-4-0.031": 1.0, "AR-4": -1.0}


def decide(tmp_path, accuracies: dict[str, list[float]], *requirements, **length) -> Verdict:
    """The verdict on requirements, from rows' accuracies by seed."""
    for label, figures in accuracies.items():
        (row,) = MNIST.select([label])
        for seed, rank0 in enumerate(figures):
            write_run(tmp_path, MNIST, row, rank0, seed, **length)
    hypothesis = Hypothesis(1, "MNIST", "", requirements)
    return verdict(findings(hypothesis, Evidence.of(Results(tmp_path, [MNIST]))))


def seeds(accuracy: float) -> list[float]:
    """Three runs that differ by a few images of ten thousand."""
    return [accuracy - 2e-4, accuracy, accuracy + 2e-4]


def test_the_interval_of_a_difference_is_the_welch_interval(rng):
    x, y = rng.normal(0.98, 0.001, 5), rng.normal(0.97, 0.003, 3)
    ours = contrast([(1.0, x), (-1.0, y)], 0.95)
    scipys = stats.ttest_ind(x, y, equal_var=False).confidence_interval(0.95)
    np.testing.assert_allclose(ours[:3], [x.mean() - y.mean(), scipys.low, scipys.high])


def test_the_interval_of_weighted_means_has_its_stated_coverage(rng):
    weights, means, deviations = (0.5, 0.5, -1.0), (1.0, 2.0, 3.0), (1.0, 2.0, 3.0)
    truth = np.dot(weights, means)
    covered = 0
    for _ in range(1000):
        terms = [
            (c, rng.normal(mean, deviation, 6))
            for c, mean, deviation in zip(weights, means, deviations, strict=True)
        ]
        interval = contrast(terms, 0.9)
        covered += interval.low < truth < interval.high
    # Welch's interval is approximate: 900 expected, with a standard deviation of 9.5; four of them.
    assert abs(covered - 900) < 4 * 9.5


@pytest.mark.slow
@pytest.mark.parametrize("num_rows", [2, 4])
def test_judging_after_every_run_keeps_the_false_positive_rate(num_rows, rng):
    """Rows that are equal, from two seeds to five, one run after the other."""
    confidence = 1 - (1 - CONFIDENCE) / LOOKS
    signs, decided = [(-1.0) ** row for row in range(num_rows)], 0
    for _ in range(1000):
        runs = rng.normal(size=(num_rows, 5))
        counts = [
            [2 + (n + num_rows - 1 - row) // num_rows for row in range(num_rows)]
            for n in range(3 * num_rows + 1)
        ]
        intervals = (
            contrast([(c, x[:n]) for c, x, n in zip(signs, runs, count, strict=True)], confidence)
            for count in counts
        )
        decided += any(interval.low > 0 or interval.high < 0 for interval in intervals)
    assert decided <= 50  # of 1000; with two looks, these runs have more


@pytest.mark.slow
def test_the_prediction_interval_has_its_stated_coverage(rng):
    runs = rng.normal(0.98, 0.001, (2000, 5))
    within = [
        abs(one - x.mean()) <= prediction_radius(x, 0.9)
        for x, one in zip(runs[:, :4], runs[:, 4], strict=True)
    ]
    # 1800 are expected, with a standard deviation of 13.4; four of them.
    assert abs(sum(within) - 1800) < 4 * 13.4


@pytest.mark.slow
def test_the_bound_on_the_difference_of_two_runs_has_its_stated_coverage(rng):
    """Rows have means of their own, and unequal numbers of seeds; two more runs are of one of them."""
    number = 2000
    rows = [rng.normal(mean, 0.001, (number, n)) for mean, n in ((0.98, 3), (0.97, 5), (0.9, 2))]
    differences = rng.normal(0, 0.001 * 2**0.5, number)
    within = [
        abs(difference) <= between_two_runs(of_all, 0.9)[1]
        for difference, *of_all in zip(differences, *rows, strict=True)
    ]
    # 1800 are expected, with a standard deviation of 13.4; four of them.
    assert abs(sum(within) - 1800) < 4 * 13.4


@pytest.mark.parametrize(
    "x",
    [
        [0.99],
        [0.98, 0.98],
        [0.9008] * 3,  # whose variance is 1e-32
        np.array([341, 336]) / 360 - np.array([344, 339]) / 360,
    ],
)
def test_single_or_identical_runs_give_an_infinite_interval(x):
    interval = contrast([(1.0, np.array(x)), (-1.0, np.array([0.98, 0.98]))], 0.95)
    assert (interval.low, interval.high) == (-np.inf, np.inf)


def test_identical_runs_get_the_variance_of_the_other_sample(rng):
    """The interval is then that of two samples with one variance, which is known from one of them."""
    x = rng.normal(0.98, 0.001, 5)
    interval = contrast([(1.0, x), (-1.0, np.full(3, 0.9008))], 0.95)
    half = stats.t.ppf(0.975, 4) * x.std(ddof=1) * (1 / 5 + 1 / 3) ** 0.5
    np.testing.assert_allclose(interval.high - interval.estimate, half)


@pytest.mark.parametrize(
    ("difference", "expected"),
    [(0.01, Verdict.HOLDS), (-0.01, Verdict.FAILS), (0.0, Verdict.UNDECIDED)],
)
def test_an_interval_above_its_bound_holds_and_one_below_fails(tmp_path, difference, expected):
    accuracies = {"EG-4-0.031": seeds(0.98 + difference), "AR-4": seeds(0.98)}
    assert decide(tmp_path, accuracies, Difference("", MNIST.name, PAIR, 0.0)) is expected


def test_a_margin_moves_the_bound(tmp_path):
    accuracies = {"EG-4-0.031": seeds(0.979), "AR-4": seeds(0.98)}  # a tenth of a point below
    assert decide(tmp_path, accuracies, Difference("", MNIST.name, PAIR, -0.0025)) is Verdict.HOLDS


def test_more_seeds_decide_what_one_cannot(tmp_path):
    one = {"EG-4-0.031": [0.9806], "AR-4": [0.98]}
    many = {label: [x + 1e-5 * k for k in range(4)] for label, (x,) in one.items()}
    requirement = Difference("", MNIST.name, PAIR, 0.0)
    assert decide(tmp_path / "one", one, requirement) is Verdict.UNDECIDED
    assert decide(tmp_path / "many", many, requirement) is Verdict.HOLDS


def test_runs_shorter_than_in_the_thesis_decide_nothing(tmp_path):
    accuracies = {"EG-4-0.031": seeds(0.99), "AR-4": seeds(0.98)}
    requirement = Difference("", MNIST.name, PAIR, 0.0)
    assert decide(tmp_path, accuracies, requirement, epochs=5) is Verdict.NOT_RUN
    assert decide(tmp_path, accuracies, requirement) is Verdict.HOLDS


def test_a_row_that_was_not_run_is_named(tmp_path):
    (row,) = MNIST.select(["AR-4"])
    write_run(tmp_path, MNIST, row, 0.98)
    hypothesis = Hypothesis(1, "MNIST", "", (Difference("", MNIST.name, PAIR, 0.0),))
    (finding,) = findings(hypothesis, Evidence.of(Results(tmp_path, [MNIST])))
    assert finding.basis == "no full-length run of EG-4-0.031"
    assert finding.verdict is Verdict.NOT_RUN


def test_a_missing_seed_leaves_a_comparison_undecided(tmp_path):
    """One that diverged has no record."""
    requirement = Difference("", MNIST.name, PAIR, 0.0)
    accuracies = {"EG-4-0.031": seeds(0.99), "AR-4": seeds(0.98)}
    assert decide(tmp_path, accuracies, requirement) is Verdict.HOLDS
    results = Results(tmp_path, [MNIST])
    (lost,) = (path for path in results.records if "elastic" in str(path) and "seed-1" in path.name)
    lost.unlink()
    hypothesis = Hypothesis(1, "MNIST", "", (requirement,))
    (finding,) = findings(hypothesis, Evidence.of(Results(tmp_path, [MNIST])))
    assert finding.basis == "missing: EG-4-0.031 seed 1"


def test_one_requirement_that_fails_fails_the_claim(tmp_path):
    accuracies = {"EG-4-0.031": seeds(0.99), "AR-4": seeds(0.98)}
    good = Difference("", MNIST.name, PAIR, 0.0)
    bad = Difference("", MNIST.name, {label: -c for label, c in PAIR.items()}, 0.0)
    unknown = Difference("", MNIST.name, {"NC-4": 1.0}, 0.0)
    assert decide(tmp_path, accuracies, good, good) is Verdict.HOLDS
    assert decide(tmp_path, accuracies, good, unknown) is Verdict.NOT_RUN
    assert decide(tmp_path, accuracies, good, unknown, bad) is Verdict.FAILS


def test_a_share_of_bytes_is_decided_by_the_count_alone(tmp_path):
    def share(bound):
        return ShareOfBytes("", MNIST.name, "EG-4-0.031", bound)  # fabricated with a share of p, 1/32

    assert decide(tmp_path, {"EG-4-0.031": [0.98]}, share(0.04)) is Verdict.HOLDS
    assert decide(tmp_path, {"EG-4-0.031": [0.98]}, share(0.03)) is Verdict.FAILS


def test_the_intervals_of_a_claim_hold_simultaneously(tmp_path):
    def half_width(number):
        hypothesis = Hypothesis(1, "MNIST", "", (Difference("", MNIST.name, PAIR, 0.0),) * number)
        low, high = findings(hypothesis, Evidence.of(Results(tmp_path, [MNIST])))[0].interval.split(
            " to "
        )
        return (float(high) - float(low.replace("−", "-"))) / 2

    same = {"EG-4-0.031": seeds(0.98), "AR-4": seeds(0.98)}
    decide(tmp_path, same, Difference("", MNIST.name, PAIR, 0.0))
    deviation = 100 * 2e-4 * (2 / 3) ** 0.5  # in points; the interval is written with two digits
    for number, quantile in ((1, 1 - 0.05 / 6), (5, 1 - 0.05 / 30)):  # two sides, three looks
        expected = stats.t.ppf(quantile, df=4) * deviation
        assert half_width(number) == pytest.approx(expected, abs=0.005)


def test_the_mean_worker_counts_too_if_workers_vary_more_than_seeds(tmp_path):
    """Worker 0 is better by a tenth of a point, the workers behind it are worse by more."""
    for label, rank0, step in (("EG-4-0.031", 0.981, -0.002), ("AR-4", 0.98, 0.0)):
        (row,) = MNIST.select([label])
        for seed, accuracy in enumerate(seeds(rank0)):
            write_run(tmp_path, MNIST, row, accuracy, seed, worker_step=step)
    hypothesis = Hypothesis(1, "MNIST", "", (Difference("rank-0", MNIST.name, PAIR, 0.0),))
    of_rank0, of_workers = found = findings(hypothesis, Evidence.of(Results(tmp_path, [MNIST])))
    assert (of_rank0.verdict, of_workers.verdict) == (Verdict.HOLDS, Verdict.FAILS)
    assert (of_workers.text, of_workers.found) == ("rank-0, mean worker", "−0.20")
    assert verdict(found) is Verdict.FAILS


@pytest.mark.parametrize(
    ("difference", "expected"),
    [
        (0.002, Verdict.HOLDS),
        (-0.002, Verdict.HOLDS),
        (0.0, Verdict.FAILS),
        (0.0004, Verdict.UNDECIDED),
    ],
)
def test_non_zero_holds_on_either_side_and_fails_within_the_bound(tmp_path, difference, expected):
    accuracies = {"EG-4-0.031": seeds(0.98 + difference), "AR-4": seeds(0.98)}
    assert decide(tmp_path, accuracies, NonZero("", MNIST.name, PAIR, 0.0007)) is expected


def test_pairings_and_independent_peers_are_compared_at_equal_exchange_counts():
    table = named_tables.load("mnist_pairing")
    for p in ("0.031", "0.002"):
        alike = [
            row.config.draw.contact_probability().sum()
            for row in table.select([f"EG-4-{p}", f"EG-4-{p}-pairing"])
        ]
        assert alike[0] == pytest.approx(alike[1], rel=1e-12)


def test_every_claim_names_existing_rows():
    tables = {name: named_tables.load(name) for name in named_tables.names()}
    assert {hypothesis.number for hypothesis in HYPOTHESES} == {1, 2, 3, 4, 5, 6}
    for hypothesis in HYPOTHESES:
        assert hypothesis.requirements
        for requirement in hypothesis.requirements:
            tables[requirement.table].select(requirement.labels)
            if isinstance(requirement, Difference):
                assert abs(sum(requirement.weights.values())) < 1e-12  # it compares
                is_of_mean = requirement.score == "aggregate_accuracy"
                assert is_of_mean == ("mean replica" in requirement.text)


def test_the_bounds_are_the_preregistered_ones():
    found = {
        (hypothesis.number, one.bound)
        for hypothesis in HYPOTHESES
        for one in hypothesis.requirements
        if isinstance(one, Difference)
    }
    of_margins = {(1, -0.0025), (1, -0.01), (3, -0.0005), (6, 0.001)}
    assert found == of_margins | {(2, 0), (3, 0), (4, 0)}


AS_THE_THESIS_HAS_IT = {
    "AR-4": 0.985,
    "EG-4-0.125": 0.986,
    "EG-4-0.031": 0.985,
    "EG-4-0.002": 0.983,
    "EG-8-0.031": 0.982,
    "GS-4-0.031": 0.9845,
    "GS-4-0.002": 0.980,
}


@pytest.mark.parametrize(("dataset", "about"), [("MNIST", 0.0025), ("CIFAR-10", 0.01)])
def test_gossip_beyond_the_margin_fails_claim_1(dataset, about, tmp_path):
    (hypothesis,) = (one for one in HYPOTHESES if (one.number, one.dataset) == (1, dataset))
    table = named_tables.load(hypothesis.requirements[0].table)
    for behind, expected in ((0.5, Verdict.HOLDS), (1.5, Verdict.FAILS)):
        results = tmp_path / str(behind)
        for label, accuracy in (("AR-4", 0.95), ("EG-4-0.031", 0.95 - behind * about)):
            for seed in range(3):
                write_run(results, table, table.select([label])[0], accuracy + 1e-4 * seed, seed)
        assert verdict(findings(hypothesis, Evidence.of(Results(results, [table])))) is expected


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "hypothesis", [one for one in HYPOTHESES if one.number <= 4], ids=lambda hypothesis: hypothesis.text
)
def test_a_claim_holds_if_the_runs_support_it(hypothesis, tmp_path):
    """It fails if they show the opposite."""
    verdicts = []
    for is_opposite in (False, True):
        tables = [named_tables.load(name) for name in {one.table for one in hypothesis.requirements}]
        for table in tables:
            of_table = [one for one in hypothesis.requirements if one.table == table.name]
            for row in table.select({label for one in of_table for label in one.labels}):
                accuracy = AS_THE_THESIS_HAS_IT.get(row.label, 0.98 if "-0.50" in row.label else 0.97)
                for seed, rank0 in enumerate(seeds(1.9 - accuracy if is_opposite else accuracy)):
                    write_run(tmp_path / str(is_opposite), table, row, rank0, seed)
        found = Results(tmp_path / str(is_opposite), tables)
        verdicts.append(verdict(findings(hypothesis, Evidence.of(found))))
    assert verdicts[0] is Verdict.HOLDS
    assert hypothesis.number == 1 or verdicts[1] is Verdict.FAILS
