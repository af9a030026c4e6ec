"""Runs that train together in one program are the runs that they would be alone."""

import collections
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax._base import axis
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.report import comparison, plots
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.trainer import drawn_rounds, feed, run_groups
from gossip_jax.runner.trainer.compilation import compiler
from gossip_jax.runner.trainer.engine import SharedSettings
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import set_up
from gossip_jax.runner.util.errors import DoesNotFitError
from tests.support import regression

INPUTS = np.random.default_rng(0).normal(size=(176, 3)).astype("f")
EXAMPLES = INPUTS, np.tanh(INPUTS.sum(axis=1))


def loss(params, batch):
    return jnp.mean((batch[0] @ params - batch[1]) ** 2)


TASK = runner.Task(
    data=runner.Dataset(*(jax.tree.map(lambda x, at=at: x[at], EXAMPLES) for at in np.s_[16:, :16])),
    init=lambda key: jax.random.uniform(key, (3,)),
    loss=loss,
    score=loss,
    eval_batch_size=12,
)
SETTINGS = {"workers": 4, "batch_size": 8, "steps": 24, "eval_every": 8}


@pytest.fixture(autouse=True)
def _standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # which optax's AdamW needs
        yield


def train(rows, out, settings=(), task=TASK, **options):
    """Returns each run's record, by its row's folder and its seed."""
    table = {"settings": SETTINGS | dict(settings), "rows": rows}
    runner.table(table, task, out=out, **{"quiet": True, "backend": "vmap"} | options)
    return stored(out)


def stored(out):
    return {path.parts[-2:]: records.read(path) for path in sorted(out.glob("runs/*/*/seed-*.json"))}


def sizes(found):
    return sorted(record.runs_at_once for record in found.values())


def assert_same(found, expected):
    assert found.keys() == expected.keys()
    for key, record in found.items():
        lines = zip(*((*one.metrics, one.result) for one in (record, expected[key])), strict=True)
        for ours, theirs in ((one.flat(), other.flat()) for one, other in lines):
            assert ours.keys() == theirs.keys()
            for name in (name for name in ours if "second" not in name):
                np.testing.assert_allclose(
                    ours[name], theirs[name], 2e-4, 1e-6, err_msg=f"{key} {name}"
                )


def drawn_rows(protocol, rng):
    """Returns three rows that differ in every number that their program takes as an argument."""
    spec, optimizer = SPECS[protocol], str(rng.choice(["sgd", "adamw"]))
    ranges = {"learning_rate": (0.01, 0.05), "clip": (0.5, 2)}
    ranges |= {name: (0.02, 0.1) if name == "gain" else (0.1, 0.3) for name in spec.traced}
    ranges |= {"momentum": (0.3, 0.8)} if optimizer == "sgd" else {}
    ranges |= {"p": (0.2, 0.8)} if spec.rounds == "peers" else {}
    rows = {}
    for number, period in enumerate(rng.permutation([4, 8, 12]).tolist()):
        row = {name: round(rng.uniform(*ends), 3) for name, ends in ranges.items()}
        row |= {"protocol": protocol, "optimizer": optimizer, "warmup": 2 + 3 * number}
        row |= {"period": period} if spec.has("period") or spec.rounds == "peers" else {}
        if optimizer == "adamw":
            row["optimizer_args"] = {"weight_decay": round(rng.uniform(0, 0.5), 3)}
        rows[f"row {number}"] = row
    return rows


class Killed(BaseException):
    """Ends a sweep without letting it save."""


# Those whose numbers reach the program in different ways.
PROTOCOLS = ["elastic_gossip", "all_reduce", "diloco", "corrected_gossip", "slowmo", "noloco"]
PROTOCOLS += ["streaming_diloco", "elastic_averaging"]


@pytest.mark.every_platform
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.slow_but_one
def test_each_run_of_a_group_equals_that_run_alone_also_after_a_kill(
    protocol, tmp_path, monkeypatch, saved_at_every_epoch
):
    rng = np.random.default_rng([*protocol.encode()])
    rows, options = (
        drawn_rows(protocol, rng),
        {"seeds": 2, "backend": str(rng.choice(["vmap", "auto"]))},
    )
    alone = train(rows, tmp_path / "alone", runs_at_once=1, **options)
    assert len({record.metrics[-1].training_loss for record in alone.values()}) == 6
    start_save, saves = Journal.start_save, itertools.count()

    def killed_between_saves(journal, progress):
        if progress.epoch == 2 and next(saves) == 3:
            raise Killed
        start_save(journal, progress)

    with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(Journal, "start_save", killed_between_saves)
        train(rows, tmp_path / "grouped", **options)
    grouped = train(rows, tmp_path / "grouped", **options)
    starts = (
        [(one["from_epoch"], one["runs_at_once"]) for one in x.provenance] for x in grouped.values()
    )
    assert sorted(starts) == [[(0, 6), (1, 3)]] * 3 + [[(0, 6), (2, 3)]] * 3
    assert_same(grouped, alone)


def test_each_run_of_a_group_gets_its_own_numbers_as_in_plain_optax(tmp_path):
    numbers = [(0.05, 0.1, 0.5, 2), (0.02, 0.4, 2.0, 9)]
    rows = {
        str(rate): {"learning_rate": rate, "clip": clip, "warmup": warmup}
        | {"optimizer_args": {"weight_decay": decay}}
        for rate, decay, clip, warmup in numbers
    }
    batch = jax.tree.map(lambda leaf: leaf[:8], EXAMPLES)
    data = runner.Dataset(batch, batch, validation=batch)
    task = runner.Task(data=data, init=lambda key: jnp.ones(3), loss=loss)
    settings = {"workers": 1, "protocol": "no_communication", "optimizer": "adamw"}
    found = train(rows, tmp_path, settings, task)
    assert sizes(found) == [2, 2]
    scores = {one.settings["learning_rate"]: one.result.scores["rank0_loss"] for one in found.values()}
    for rate, decay, clip, warmup in numbers:
        schedule = optax.linear_schedule(rate / warmup, rate, warmup - 1)
        optimizer = optax.chain(
            optax.clip_by_global_norm(clip), optax.adamw(schedule, weight_decay=decay)
        )

        def step(carry, _, optimizer=optimizer):
            updates, state = optimizer.update(jax.grad(loss)(carry[0], batch), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        (params, _), _ = jax.lax.scan(step, (jnp.ones(3), optimizer.init(jnp.ones(3))), length=24)
        assert scores[rate] == pytest.approx(float(loss(params, batch)), rel=1e-4)


@pytest.mark.slow
def test_a_row_keeps_its_schedule_of_p_beside_rows_with_a_constant_one(tmp_path):
    settings = {"protocol": "elastic_gossip", "alpha": 0.25, "peers": "graph", "routes": "at_random"}
    rows = {"constant": {"p": 0.5}, "stops": {"p": "1,0@10"}, "periodic": {"p": 1.0, "period": 4}}
    found = train(rows, tmp_path, settings)
    assert sizes(found) == [3, 3, 3]
    draw = gj.schedules.random_turn(gj.graphs.ring(4), 0.5)
    constant = gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, 24).routes.sum()
    rounds = [record.result.exchanges / 4 for record in found.values()]  # each has four contacts
    assert sorted(rounds) == sorted([constant, 10, 6])


def neighbours(key, step):
    return gj.pairing(4, 0.5)(key, step)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"protocol": "dpsgd", "period": list(range(2, 11))}, {}),
        ({"protocol": "elastic_gossip", "peers": neighbours}, {"seeds": 9}),
    ],
)
def test_a_group_with_many_schedules_compiles_nothing_in_later_epochs(
    settings, options, tmp_path, monkeypatch
):
    epochs, of_next_epoch = [], drawn_rounds.of_next_epoch
    lowered_in = collections.Counter()

    def planned(engine, setups, runs, *rest):
        epochs.append(runs[0].epoch + 1)
        return of_next_epoch(engine, setups, runs, *rest)

    def count(event, seconds, **_):
        if epochs and event.endswith("jaxpr_to_mlir_module_duration"):
            lowered_in[epochs[-1]] += 1

    monkeypatch.setattr(drawn_rounds, "of_next_epoch", planned)
    jax.monitoring.register_event_duration_secs_listener(count)
    try:
        found = train({"row": {}}, tmp_path, settings | {"steps": 32}, **options)
    finally:
        jax.monitoring.unregister_event_duration_listener(count)
    assert sizes(found) == [9] * 9
    assert 3 in epochs
    assert lowered_in[3] == 0


def test_the_members_of_a_group_share_an_engine_and_keep_their_settings():
    settings = [{"seed": 0, "p": 0.5}, {"seed": 1, "p": 0.25, "learning_rate": 0.5}]
    setups = [regression.set_up(**of_run) for of_run in settings]
    group = RunGroup(setups)
    assert group.engine.runs_at_once == 2
    for member, setup in zip(group.members, setups, strict=True):
        assert member.config is setup.config
        assert member.log is setup.log
        assert member.engine.timesheet is group.engine.timesheet
    with pytest.raises(ValueError, match="too many values"):
        _ = group.only


@pytest.mark.parametrize(
    ("settings", "trait"),
    [
        ({"validate_every": 2}, "settings"),
        ({"checkpoint_every": 7}, "settings"),
        ({"optimizer": "adam"}, "program"),
        ({"peers": "pairing"}, "form of rounds"),
    ],
)
def test_runs_that_disagree_form_no_group(settings, trait):
    setups = [regression.set_up(), regression.set_up(**settings)]
    assert run_groups.kind_of(setups[0]) != run_groups.kind_of(setups[1])
    with pytest.raises(ValueError, match=f"differ in .*{trait}"):
        RunGroup(setups)


def test_a_run_with_separate_exchanges_is_only_in_a_group_of_one():
    setup = regression.set_up(overlap=1)
    assert RunGroup([setup]).only.config is setup.config
    with pytest.raises(ValueError, match="must train alone"):
        RunGroup([setup, setup])


def test_no_shared_setting_may_differ_between_the_runs_of_a_group():
    traced = resolve(Config()).traced
    assert not set(SharedSettings._fields) & {*run_groups._MAY_DIFFER, *traced}


@pytest.mark.slow
def test_runs_with_other_programs_or_lengths_do_not_share_a_group(tmp_path):
    rows = {
        "a": {"p": 0.5},
        "b": {"p": 0.25, "shards": "iid"},
        "no momentum": {"momentum": 0.0},
        "schedule": {"alpha": "0.5,0.25@8"},
        "isolates": {"on_nan": "isolate", "p": 0.125},
    }
    assert sizes(train(rows, tmp_path, {"protocol": "elastic_gossip"})) == [1, 1, 1, 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("on_nan", ["stop", "continue"])
def test_a_run_that_diverges_stops_no_other_with_its_seed(on_nan, tmp_path):
    rates = {"slow": 0.01, "wild": 1e30, "fast": 0.02}
    rows = {name: {"protocol": "elastic_gossip", "learning_rate": rate} for name, rate in rates.items()}
    for size in (1, 3):
        try:
            train(rows, tmp_path / str(size), runs_at_once=size, on_nan=on_nan)
        except Failed as error:
            assert "wild" in str(error)  # noqa: PT017
    alone, grouped = stored(tmp_path / "1"), stored(tmp_path / "3")
    assert sorted(one.diverged for one in grouped.values()) == [False, False, True][: len(alone)]
    assert len(alone) == (2 if on_nan == "stop" else 3)
    assert_same(*({key: x for key, x in of.items() if not x.diverged} for of in (grouped, alone)))


@pytest.mark.slow
def test_runs_that_diverge_are_named_and_do_not_each_compile_a_smaller_group(
    tmp_path, monkeypatch, capsys
):
    build, built = compiler.Compiler._build, set()
    monkeypatch.setattr(
        compiler.Compiler, "_build", lambda self, *rest: built.add(self._num_runs) or build(self, *rest)
    )
    rates = {"slow": 0.01, "wild": 1e30, "wilder": 1e31}
    rows = {name: {"protocol": "elastic_gossip", "learning_rate": rate} for name, rate in rates.items()}
    with pytest.raises(Failed):
        train(rows, tmp_path, seeds=3, quiet=False)
    assert built == {9, 6, 1}
    assert len(stored(tmp_path)) == 3
    assert len([*tmp_path.rglob("*.diverged")]) == 6
    lines = capsys.readouterr().out.splitlines()
    faults = [line for line in lines if line.startswith("group of 9") and "NaN" in line]
    assert faults
    assert all("learning_rate1e+30" in line and "seed-0" in line for line in faults)


GRID = {"Gossip": {"protocol": "elastic_gossip", "p": [0.1, 0.2, 0.4], "alpha": [0.2, 0.3, 0.4, 0.5]}}


@pytest.mark.slow
def test_a_group_that_does_not_fit_trains_fewer_runs_at_once(tmp_path, monkeypatch):
    call, tried = compiler.Compiler.compile, collections.Counter()

    def with_little_memory(self, *arguments):
        tried[self._num_runs] += 1
        if self._num_runs > 3:
            raise DoesNotFitError("out of memory")
        return call(self, *arguments)

    monkeypatch.setattr(compiler.Compiler, "compile", with_little_memory)
    assert sizes(train(GRID, tmp_path)) == [3] * 12
    assert (tried[12], tried[6]) == (1, 1)


def launches(folder):
    """Counts the executions of compiled programs in a profile."""
    (path,) = folder.rglob("*.xplane.pb")
    lines = (
        line for plane in jax.profiler.ProfileData.from_file(str(path)).planes for line in plane.lines
    )
    return sum(event.name.endswith("::ExecutePrepare") for line in lines for event in line.events)


@pytest.mark.slow
def test_traced_for_gpus_24_runs_take_at_most_three_times_the_launches_of_one(tmp_path, monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: "gpu")
    monkeypatch.setattr("gossip_jax.runner.trainer.steps.compiled._SECONDS", 1e9)  # whatever the load
    scatter, sent = feed.Feed._resident_rows, []
    monkeypatch.setattr(feed.Feed, "_resident_rows", lambda self: sent.append(x := scatter(self)) or x)
    grid = {"Gossip": GRID["Gossip"] | {"learning_rate": [0.01, 0.02]}}
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0
    for name, rows in (("one", {"Gossip": {"protocol": "elastic_gossip"}}), ("all", grid)):
        with jax.profiler.trace(tmp_path / name, profiler_options=options):
            found = train(rows, tmp_path / name / "out", {"steps": 2000, "eval_every": 200})
    assert sizes(found) == [24] * 24
    one, every = launches(tmp_path / "one"), launches(tmp_path / "all")
    assert 10 < one <= 120
    assert every <= 3 * one
    assert len({rows.leaves[0].shape for rows in sent}) == 1  # the data is held once


@pytest.mark.slow
def test_on_gpus_a_step_that_is_silent_in_all_runs_skips_the_exchange(monkeypatch):
    monkeypatch.setattr(axis, "_platform", lambda: "gpu")
    optimizer = gj.decentralise(optax.sgd(1.0), gj.elastic_gossip(0.5), explicit_rounds=True)
    schedule = gj.uniform_peers(2, 0.5)

    def step(params, peer):
        round = schedule(jax.random.key(0), 1).replace(peer=peer)
        grads = jnp.ones_like(params)
        return gj.apply_gradients(optimizer, grads, optimizer.init(params), params, round=round)[0]

    of_group = jax.vmap(jax.vmap(step), (0, None), axis_name="workers")
    params = np.broadcast_to(np.float32([0, 4])[:, None, None], (2, 2, 2**16))
    peers = np.int32([[1, -1], [-1, -1]])
    assert jax.jit(of_group)(params, peers)[..., 0].tolist() == [[1, -1], [1, 3]]

    assert "stablehlo.case" in (text := jax.jit(of_group).lower(params, peers).as_text())
    assert text.index("stablehlo.case") < text.index("stablehlo.while")


@pytest.mark.parametrize(
    ("settings", "size"),
    [({"dataset": "quadratic"}, 64), ({"width": 64}, 7), ({}, 1), ({"model": "resnet20"}, 1)],
)
@pytest.mark.slow_but_one
def test_by_default_only_small_steps_are_grouped(settings, size):
    config = resolve(Config(backend="vmap", **settings))
    assert run_groups.default_size(set_up(config, config.load())) == size


@pytest.mark.slow
def test_the_seconds_of_a_group_are_marked_and_not_drawn_beside_those_of_a_single_run(tmp_path, capsys):
    rows = {name: {"protocol": "elastic_gossip", "p": p} for name, p in (("a", 0.1), ("b", 0.2))}
    rows["single"] = {"protocol": "all_reduce"}
    train(rows, tmp_path, quiet=False)
    assert "training together: a seed 0; b seed 0" in capsys.readouterr().out
    results = runner.load_results(tmp_path)
    assert results.runs.runs_at_once.tolist() == [2, 2, 1]
    (runs,) = results._results.parts(results._results.tables[0]).values()
    assert [line[-1].endswith("°") for line in comparison.details(runs).lines] == [True, True, False]
    assert "groups are left out" in plots.plot(runs, x="seconds").caption
    assert "equal share" in plots.plot(runs[:2], x="seconds").caption
    assert "group" not in plots.plot(runs, x="steps").caption


@pytest.mark.slow
def test_a_group_shows_the_rounds_of_a_users_protocol_for_each_row(tmp_path, capsys):
    protocol = "gossip_jax.protocols.elastic_gossip:elastic_gossip"
    method = {"protocol": protocol, "alpha": 0.5, "peers": "pairing"}
    rows = {f"row {p}": method | {"p": p} for p in (0.1, 0.2)}
    assert sizes(train(rows, tmp_path, quiet=False, runs_at_once=2)) == [2, 2]
    lines = [line for line in capsys.readouterr().out.splitlines() if "on the rounds of" in line]
    assert [line.partition("`p` ")[2].split()[0] for line in lines] == ["0.1", "0.2"]
