"""The race chooses settings by the link, marks its lower bounds, and scores saved models."""

import json
import math
import sys
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest

from experiments.links import hosts, origins
from experiments.race import __main__ as command
from experiments.race import data, duel, heats, preparation, records, report, task, tuning
from experiments.race.courses import ALONE, COURSES, LONG, SHORT, Course, Search
from experiments.race.entrants import ENTRANTS
from experiments.race.records import Heat, Race, Trial
from tests.experiments.test_namespaces import needs_namespaces

COURSE, FLAGS = COURSES["digits"], ["--course", "digits"]
SETTINGS = {"protocol": "diloco", "period": 16}


def arrived(steps, bytes_sent, **settings):
    return Trial(SETTINGS | settings, steps, bytes_sent, 0.9, has_arrived=True)


def heat_of(steps, score):
    return Heat(steps, 7.0, [1], score, {}, settings=SETTINGS)


@pytest.fixture
def tuned(monkeypatch):
    """Makes the command take the stored trials as its whole tuning, and prepare nothing."""
    monkeypatch.setattr(tuning, "untried", lambda *_: [])
    monkeypatch.setattr(command, "require_tools", lambda: None)
    monkeypatch.setattr(preparation, "prepare", lambda *_: SimpleNamespace(save=lambda file: None))


@pytest.mark.parametrize("rules", [SHORT, LONG], ids=["short", "long"])
def test_all_algorithms_try_equally_many_settings(rules):
    counts = set()
    for name in rules.searches.keys() - {ALONE}:
        trials = []
        for settings in tuning.untried(rules, rules.searches[name], trials):
            trials.append(Trial(settings, 100, 0, 1.0, has_arrived=True))
        counts.add(len(trials))
    assert len(counts) == 1


@pytest.mark.parametrize(("has_arrived", "best"), [(True, 1), (False, 2)])
def test_a_stage_starts_from_the_best_settings_also_after_an_interrupt(has_arrived, best):
    """The first rate takes fewer steps, and the second has the lower loss."""
    search = Search({}, ([{"rate": 1}, {"rate": 2}], [{"gain": lambda best: 10 * best["rate"]}]))
    trials = []
    while (settings := next(tuning.untried(LONG, search, trials), None)) is not None:
        trials.append(Trial(settings, 100 * settings["rate"], 0, -settings["rate"], has_arrived))
    assert [(one.settings["rate"], one.settings.get("gain")) for one in trials] == [
        (1, None),
        (2, None),
        (best, 10 * best),
    ]


def test_an_overlap_hides_as_much_of_the_link_as_its_steps_take():
    """Ten exchanges need 10 s in all at 100 Mbit/s, and three round trips of 20 ms each."""
    waiting, hiding, hidden = (
        arrived(160, 1.25e8, overlap=steps).estimate(SHORT, "100mbit") for steps in (0, 4, 100)
    )
    assert waiting - hidden == pytest.approx(10.6)
    assert waiting - hiding == pytest.approx(40 * SHORT.step_seconds)


def test_a_loss_must_fall_to_its_target_and_an_accuracy_must_rise():
    scores = 0.4, 0.6, math.nan
    assert [*map(Course("text", 8, 0.5).is_reached_by, scores)] == [True, False, False]
    assert [*map(Course("digits", 8, 0.5).is_reached_by, scores)] == [False, True, False]


def test_a_slow_link_gets_the_setting_with_fewer_bytes():
    few_steps, few_bytes, missed = arrived(100, 2e8), arrived(400, 1e8), Trial({}, 1, 0, 0.1, False)
    race = Race(COURSE, {"torchft": [missed, few_steps, few_bytes]})
    assert race.chosen("torchft", "1gbit") == few_steps
    assert race.chosen("torchft", "10mbit") == few_bytes
    assert race.chosen("ddp", "10mbit") is None


def test_a_miss_adds_whole_periods_on_every_link_but_only_for_that_entrant():
    trial = arrived(320, 1e6)
    race = Race(COURSE, {"diloco": [trial]}, {"1gbit": {"diloco": {0: heat_of(336, 0.4)}}})
    assert (race.steps("diloco", trial), race.steps("torchft", trial)) == (336 + 3 * 16, 320)
    race.heats["1gbit"]["diloco"][0] = heat_of(384, 0.9)
    assert race.steps("diloco", trial) == 384
    assert race.steps("diloco", trial, seed=1) == 320


@pytest.mark.parametrize("version", [1, 2])
def test_an_earlier_record_opens_whole(version, tmp_path):
    heat = {"steps": 100, "seconds": 7.0, "bytes_sent": [1], "accuracy": 0.9, "provenance": {}}
    trial = {"settings": SETTINGS, "steps": 96, "bytes_sent": 5.0, "accuracy": 0.9, "has_arrived": True}
    stored = {
        "course": {"dataset": "digits", "width": 64, "accuracy": 0.8},
        "trials": {"diloco": [trial]},
        "heats": {"1gbit": {"diloco": heat if version == 1 else {"0": heat}}},
        "format": version,
    }
    (tmp_path / SHORT.file).write_text(json.dumps(stored))
    ran = {"1gbit": {"diloco": {0: Heat(100, 7.0, [1], 0.9, {})}}}
    assert records.read(tmp_path, SHORT) == Race(COURSE, {"diloco": [arrived(96, 5.0)]}, ran)


@pytest.mark.parametrize(("accuracy", "is_bound"), [(0.8, False), (0.79, True), (None, True)])
def test_only_a_run_that_reached_the_target_has_a_time(accuracy, is_bound):
    ran = {"1gbit": {"diloco": {0: Heat(100, 7.0, [1], accuracy, {})}}, "10mbit": {}}
    race = Race(COURSE, {"diloco": [arrived(100, 1e9)]}, ran)
    assert report.time_of(race, "diloco", "1gbit") == (7, is_bound, (7,))
    assert report.time_of(race, "diloco", "10mbit") == (800, True, ())  # its bytes
    assert report.time_of(race, "diloco", "100mbit") is None
    assert report.time_of(race, "torchft", "10mbit") is None


def test_the_page_shows_only_what_has_raced_with_any_number_of_seeds():
    def seeds(*seconds):
        return {seed: Heat(100, one, [1], 0.9, {}, 1.0) for seed, one in enumerate(seconds)}

    trials = {"torchft": [arrived(100, 1e8)], "all_reduce": [arrived(100, 2e9)]}
    ran = {
        "1gbit": {"diloco": seeds(7, 9, 20), "torchft": seeds(8, 10), "ddp": seeds(30)},
        "100mbit": {"diloco": seeds(40)},
    }
    times = report.times(race := Race(COURSE, trials, ran))
    assert times.header == ("entrant", "1 Gbit/s", "100 Mbit/s, 20 ms")
    assert times.lines == (
        ("DiLoCo", "9 (7 to 20)", "40 (one run)"),
        ("PyTorch DDP", "30 (one run)", "> 160 (not run)"),
        ("torchft DiLoCo", "9 (8 to 10)", ""),  # a bound of 8 s would look like a victory
    )
    assert [len(series.x) for series in report.plot(race).panels[0].series] == [2, 2, 1, 1]


@pytest.mark.parametrize(
    ("flag", "value"),
    [("--entrants", "x"), ("--rate", "2mbit"), ("--rate", "500kbit"), ("--longest", 0)],
)
def test_a_bad_option_is_refused(called, tmp_path, flag, value):
    code, _, error = called(command.main, "--entrants", "diloco", flag, value, "--out", tmp_path)
    assert code == 2
    assert flag in error


def test_a_race_resumes_with_what_is_missing_and_starts_no_hopeless_run(
    called, tuned, monkeypatch, tmp_path
):
    trials = {"diloco": [arrived(100, 2e9)]}
    Race(COURSE, trials, {"1gbit": {"diloco": {0: Heat(100, 7.0, [1], 0.9, {})}}}).write(tmp_path)
    monkeypatch.setattr(heats, "run", lambda *_: Heat(100, 90.0, [1], 0.9, {}))
    code, _, error = called(command.main, *FLAGS, "--entrants", "diloco", "--out", tmp_path)
    assert code == 0, error
    found = records.read(tmp_path, SHORT).heats
    seconds = {
        rate: [heat.seconds for heat in found[rate].get("diloco", {}).values()] for rate in found
    }
    assert seconds == {"1gbit": [7, 90, 90], "100mbit": [90] * 3, "10mbit": [], "slow-host": [90] * 3}
    assert report.times(records.read(tmp_path, SHORT)).lines[0][:2] == ("DiLoCo", "90 (7 to 90)")

    (tmp_path / SHORT.file).write_text("{")
    code, _, error = called(command.main, *FLAGS, "--entrants", "diloco", "--out", tmp_path)
    assert (code, (tmp_path / SHORT.file).read_text()) == (2, "{")
    assert SHORT.file in error


def test_again_replaces_only_the_named_entrants_on_the_named_link(called, tuned, monkeypatch, tmp_path):
    old, new = heat_of(116, 0.9), Heat(116, 5.0, [1], 0.9, {}, 2.0)
    before = {name: {0: old, 1: old} for name in ("diloco", "ddp")}
    trials = {"diloco": [arrived(100, 1e6)]}
    Race(COURSE, trials, {"1gbit": before, "10mbit": before}).write(tmp_path)
    monkeypatch.setattr(heats, "run", lambda entrant, settings, steps, *_: {116: new}[steps])
    again = "--again", "--rate", "1gbit", "--entrants", "diloco", "--seeds", 1
    code, _, error = called(command.main, *FLAGS, *again, "--out", tmp_path)
    assert code == 0, error
    assert records.read(tmp_path, SHORT).heats == {
        "1gbit": before | {"diloco": {0: new}},
        "10mbit": before,
    }


def test_a_stored_run_without_training_seconds_has_no_time_for_a_step(tmp_path):
    old = {"steps": 100, "seconds": 7.0, "bytes_sent": [1], "accuracy": 0.9, "provenance": {}}
    new = old | {"seconds": 9.0, "training_seconds": 2.0}
    Race(COURSE, {}, {"1gbit": {"diloco": {0: old, 1: new}, "ddp": {0: old}}}).write(tmp_path)
    (line,) = report.speeds(records.read(tmp_path, SHORT).heats).lines
    assert line == ("DiLoCo", "1 Gbit/s", "20.0 (one run)", "7.0 (one run)", "9.0 (one run)")


def test_both_kinds_of_entrant_are_timed_without_a_late_start_and_validation(monkeypatch, tmp_path):
    """Each host is the slower in one of two intervals, of 3 and 4 s. One starts 5 s late."""
    loops = {tmp_path / "early": [100, 113, 1], tmp_path / "late": [105, 114, 2]}
    for disk, loop in loops.items():
        disk.mkdir()
        (disk / data.LOOP).write_text(json.dumps(loop))
    runs = (
        SimpleNamespace(metrics=[SimpleNamespace(seconds=total) for total in totals])
        for totals in ([3, 6], [2, 6])
    )
    monkeypatch.setattr(heats.RunDirectory, "read_result", lambda _: next(runs))
    assert [heats.training_seconds(ENTRANTS[name], [*loops]) for name in ("diloco", "ddp")] == [7, 7]


def test_the_duel_takes_turns_and_shows_the_time_of_a_step(called, tuned, monkeypatch):
    made = (Heat(100, 9.0, [1], 0.9, {}, training) for training in range(1, 7))
    monkeypatch.setattr(command.Options, "checked", lambda _: None)
    monkeypatch.setattr(heats, "run", lambda *_: next(made))
    _, out, _ = called(duel.main)
    assert out.index("30.0 (10.0 to 50.0)") < out.index("40.0 (20.0 to 60.0)")


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        ({"commit": "a" * 40 + "+changes"}, "commits"),
        ({"cpus": 4}, "machines"),
        ({"processor": "other"}, "machines"),
        ({"began": "2026-01-02T00:00"}, "days"),
    ],
)
def test_runs_of_different_origins_are_told_apart(change, kind):
    about = {"commit": "a" * 40, "processor": "one", "cpus": 2, "began": "2026-01-01T00:00"}
    alike = [("1gbit", about), ("1gbit", about | {"began": "2026-01-01T09:00"})]
    assert not origins.caveat(alike)
    assert [line[-1] for line in origins.table([*alike, ("1gbit", about | change)]).lines] == ["2", "1"]
    links = {"1gbit": about, "10mbit": about | change}
    ran = {rate: {"diloco": {0: Heat(100, 7.0, [1], 0.9, one)}} for rate, one in links.items()}
    assert f"different {kind}," in report.times(Race(COURSE, {}, ran)).note


@needs_namespaces
def test_commands_that_do_not_end_are_cut_off():
    waiting = [sys.executable, "-c", "import signal; signal.pause()"]
    assert hosts.run([waiting], "1gbit", longest=0.1).is_cut_off


@pytest.mark.slow
@needs_namespaces
@pytest.mark.parametrize("name", ["all_reduce", "ddp"])
def test_an_entrant_saves_a_model_that_has_learned(name, monkeypatch, tmp_path):
    monkeypatch.setattr("experiments.race.entrants.PEERS_PYTHON", sys.executable)  # DDP runs on ours
    for module in ENTRANTS[name].needs:
        pytest.importorskip(module, reason="needs the extra oracles")
    preparation.prepare(COURSE, None).save(file := tmp_path / "data.npz")
    settings = {"protocol": "all_reduce", "learning_rate": 0.05, "batch_size": SHORT.batch_size}
    trial = tuning.trial(COURSE, "all_reduce", settings, file)
    assert trial.has_arrived
    heat = heats.run(ENTRANTS[name], settings, 2 * trial.steps, 0, "100mbit", file, 0)
    assert COURSE.is_reached_by(heat.score)
    assert min(heat.bytes_sent) > 2 * trial.bytes_sent
    assert heat.training_seconds is not None


@pytest.mark.slow
def test_both_libraries_train_the_same_transformer(tmp_path):
    torch = pytest.importorskip("torch", reason="needs the extra oracles")
    from experiments.race import pytorch

    (text := preparation.prepare(Course("text", 16, 0.0), None)).save(file := tmp_path / "data.npz")
    ours, theirs = task.task(file), pytorch._Transformer(data.Data.load(file))
    params, adamw, optimizer = ours.init(None), ours.optimizer(0.01), theirs.optimizer(0.01)
    state, gradient = adamw.init(params), jax.jit(jax.grad(ours.loss))
    for batch in zip(*text.batches(0, data.WORKERS, 1, 3, 8, seed=0), strict=True):
        with jax.numpy_dtype_promotion("standard"):  # for Adam's bias correction
            updates, state = adamw.update(gradient(params, data.Examples(*batch)), state, params)
        params = optax.apply_updates(params, updates)
        inputs, labels = map(torch.from_numpy, batch)
        optimizer.zero_grad()
        pytorch._loss(theirs(inputs), labels).backward()
        optimizer.step()
    score = task.scorer(text, text.test)
    assert score(params) < score(text.params) - 0.1
    np.testing.assert_allclose(score(params), pytorch._score(theirs, text.test), rtol=1e-3)
