"""`--best` compares like with like."""

from gossip_jax.runner import EpochMetrics, Metric
from gossip_jax.runner.storage.journal import Ranking


def ranking(scores, starts=((0, "aa"),)):
    """Takes each epoch's (workers', mean replica's) loss, and each start's (epoch, data by worker)."""
    metrics = [
        EpochMetrics(
            epoch,
            epoch,
            0,
            {"validation_loss_mean": own, "validation_loss_aggregate": mean or 0},
            0,
            0,
            0,
            0,
            mean_age=int(mean is None),
        )
        for epoch, (own, mean) in enumerate(scores, 1)
    ]
    provenance = [
        {"from_epoch": at, "data": {"by_worker": dict(enumerate(data))}} for at, data in starts
    ]
    return Ranking(metrics, provenance, Metric(name="loss"))


def test_the_mean_replica_decides_and_the_first_wins_a_tie():
    assert ranking([(0, float("nan")), (1, 5), (9, 4), (2, 4)]).best([1, 2, 3, 4]) == 3


def test_workers_stand_in_for_a_missing_mean_only_on_common_data():
    scores = [(3, None), (2, None), (4, 1)]
    assert ranking(scores).best([1, 2, 3]) == 2
    assert ranking(scores, [(0, "ab")]).best([1, 2, 3]) == 3
    assert ranking(scores, [(0, "ab")]).best([1, 2]) == 2


def test_scores_without_a_machines_data_do_not_compete_with_those_on_all():
    scores = [(one, one) for one in (5, 6, 1, 2, 7)]
    apart = ranking(scores, [(0, "ab"), (2, "a"), (4, "ab")])
    assert (apart.best([1, 2, 3, 4]), apart.worth_keeping([1, 2, 3, 4])) == (3, {1, 3})
    assert (apart.best([1, 3, 4, 5]), apart.worth_keeping([1, 3, 4, 5])) == (1, {1})
    assert ranking(scores, [(0, "aa"), (2, "a"), (4, "aa")]).best([1, 3, 4, 5]) == 3
