"""Peers with real threads and arrays, on a LocalGroup."""

import functools
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from gossip_jax import asynchronous
from gossip_jax.asynchronous import LocalGroup, elastic_update, layout, machine
from gossip_jax.asynchronous.exchange import Phase


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(layout, "CHUNK_BYTES", 50)  # leaves span several chunks, and share some


def model(seed, dtype=jnp.float32):
    rng = np.random.default_rng(seed)
    shapes = {"w": (8, 5), "b": (3,), "scalar": (), "empty": (0, 2)}
    return {name: jnp.asarray(rng.normal(size=shape), dtype) for name, shape in shapes.items()}


def assert_equal(actual, expected):
    jax.tree.map(functools.partial(np.testing.assert_array_equal, strict=True), actual, expected)


def step_until(is_done, peers, replicas, step=lambda params: params):
    """Steps the peers in turn in this thread, and returns their replicas."""
    deadline = time.monotonic() + 120
    while not is_done():
        assert time.monotonic() < deadline
        replicas = [peer.exchange(step(params)) for peer, params in zip(peers, replicas, strict=True)]
        time.sleep(0.001)
    return replicas


@mock.patch.object(machine, "_PATIENCE_STEPS", 10**9)  # no second attempt on a busy computer
def exchange_once(first, second, step=lambda params: params, **options):
    """Returns both replicas after exactly one exchange, and the peers."""
    group = LocalGroup()
    peers = [group.join(first, p=1, **options), group.join(second, p=0, **options)]
    peers[1].exchange(second)
    peers[0].exchange(first)
    peers[0]._machine.p = 0
    is_done = lambda: all(peer.stats.exchanges + peer.stats.failures for peer in peers)  # noqa: E731
    replicas = step_until(is_done, peers, [first, second], step)
    return [peer.leave(params) for peer, params in zip(peers, replicas, strict=True)], peers


def test_the_update_is_jittable_and_preserves_the_sum_and_later_steps():
    a, b = model(0), model(1)
    update = jax.jit(elastic_update, static_argnums=3)
    moved = update(jax.tree.map(lambda leaf: leaf + 1, a), a, b, 0.25)
    np.testing.assert_allclose(moved["w"], 0.75 * a["w"] + 0.25 * b["w"] + 1, atol=1e-6)
    np.testing.assert_allclose(moved["w"] + update(b, b, a, 0.25)["w"], a["w"] + b["w"] + 1, atol=1e-6)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("dtype", "wire_dtype"), [("float32", None), ("float32", "bfloat16"), ("bfloat16", None)]
)
def test_an_exchange_applies_the_update_to_the_snapshots_as_rounded_for_the_wire(dtype, wire_dtype):
    a, b = model(0, dtype), model(1, dtype)
    (new_a, new_b), peers = exchange_once(a, b, alpha=0.25, wire_dtype=wire_dtype)
    sent_a, sent_b = jax.tree.map(lambda leaf: leaf.astype(wire_dtype or dtype), (a, b))
    assert_equal(new_a, elastic_update(a, sent_a, sent_b, 0.25))
    assert_equal(new_b, elastic_update(b, sent_b, sent_a, 0.25))
    size = sum(leaf.nbytes for leaf in sent_a.values())
    assert [(p.stats.bytes_sent, p.stats.bytes_received) for p in peers] == [(size, size)] * 2


def test_a_value_beyond_the_wire_dtype_stays_finite():
    (a, b), _ = exchange_once(jnp.full(2, 1e6), jnp.zeros(2), wire_dtype="float16")
    assert_equal(b, np.full(2, 65504 / 2, np.float32))
    assert_equal(a + b, np.full(2, 1e6, np.float32))


def test_a_step_may_donate_the_parameters_and_is_not_compiled_again():
    step = jax.jit(lambda params: jax.tree.map(lambda leaf: leaf * 1, params), donate_argnums=0)
    (a, b), _ = exchange_once(model(0), model(1), step)
    assert_equal(step(a), elastic_update(model(0), model(0), model(1), 0.5))
    assert not b["w"].committed
    assert step._cache_size() == 1


@pytest.mark.parametrize("mask", [{"base": False, "lora": True}, lambda p: {k: k == "lora" for k in p}])
def test_only_the_masked_floating_point_leaves_are_exchanged(mask):
    def replica(value):
        lora = {"a": np.full(4, value, np.float32), "count": jnp.int32(value), "name": str(value)}
        return {"base": jnp.full(int(value), value), "lora": lora | {"key": jax.random.key(0)}}

    before = replica(1.0)
    (after, _), peers = exchange_once(before, replica(3.0), mask=mask)
    assert_equal(after["lora"]["a"], np.full(4, 2, np.float32))
    assert after["base"] is before["base"]
    assert all(after["lora"][name] is before["lora"][name] for name in ("count", "name", "key"))
    assert peers[0].stats.bytes_sent == 16


@pytest.mark.slow
def test_replicas_keep_their_own_shardings():
    def sharded(params, devices):
        mesh = Mesh(np.array(devices), ("x",))
        specs = {name: PartitionSpec("x") if name == "w" else PartitionSpec() for name in params}
        return jax.device_put(params, {name: NamedSharding(mesh, spec) for name, spec in specs.items()})

    before = sharded(model(0), jax.devices()[:4]), sharded(model(1), jax.devices()[4:6])
    after, _ = exchange_once(*before)
    assert_equal(after[0], elastic_update(model(0), model(0), model(1), 0.5))
    for old, new in zip(jax.tree.leaves(before), jax.tree.leaves(after), strict=True):
        assert new.sharding.is_equivalent_to(old.sharding, old.ndim)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_non_finite_replica_affects_no_peer(bad, caplog):
    diverged = model(1) | {"w": model(1)["w"].at[-1, -1].set(bad)}
    (healthy, _), peers = exchange_once(model(0), diverged, wire_dtype="bfloat16")
    assert_equal(healthy, model(0))
    assert [(p.stats.failures, p.stats.one_sided_failures) for p in peers] == [(1, 0)] * 2
    assert "peer-1 has non-finite parameters" in caplog.text


@pytest.mark.slow_but_one
@pytest.mark.parametrize("wire_dtype", [None, "float16"])
def test_an_array_that_has_blown_up_affects_no_peer(wire_dtype, caplog):
    healthy = model(0) | {"w": jnp.full((8, 5), -1e30)}  # a large constant hides nothing
    (after, _), peers = exchange_once(
        healthy, healthy | {"b": jnp.full(3, -1e12)}, wire_dtype=wire_dtype
    )
    assert_equal(after, healthy)
    assert [(p.stats.failures, p.stats.bytes_sent) for p in peers] == [(1, 0)] * 2
    assert "peer-1 has diverged" in caplog.text


def test_variances_stay_positive_and_another_array_that_turns_negative_is_named(caplog):
    def replica(value):
        full = jnp.full(4, value)
        return {
            "batch_stats": {"var": full},
            "adam": optax.ScaleByAdamState(0, (), [full]),
            "other": full,
        }

    group = LocalGroup()
    with group.join(replica(9.0), p=1) as first, group.join(replica(1.0), p=0) as second:
        while not first.stats.exchanges:
            second.exchange(replica(1.0))
            with first._changed:  # the value falls from 9 to 1 between snapshot and correction
                is_due = first._machine.open and first._machine.open.phase is Phase.READY
                params = first.exchange(replica(1.0 if is_due else 9.0))
            time.sleep(0.001)
    assert_equal(params, replica(1.0) | {"other": np.full(4, -3, np.float32)})
    assert [record.args[1] for record in caplog.records if "negative" in record.message] == [
        "['other']"
    ]


@pytest.mark.parametrize(
    ("other", "options"),
    [
        (model(1) | {"w": jnp.zeros((5, 8))}, {}),
        ({name.upper(): leaf for name, leaf in model(1).items()}, {}),
        (model(1, jnp.bfloat16), {}),
        (model(1), {"alpha": 0.25}),
        (model(1), {"wire_bits": 4}),
        (model(1), {"wire_dtype": "bfloat16"}),
    ],
)
def test_a_peer_with_another_model_or_other_settings_is_refused(other, options, caplog):
    group = LocalGroup()
    with group.join(model(0), p=1) as peer, group.join(other, p=0, **options) as stranger:
        after, _ = step_until(lambda: peer.stats.refusals, [peer, stranger], [model(0), other])
    assert_equal(after, model(0))
    assert peer.stats.bytes_sent == stranger.stats.bytes_sent == 0
    assert "peer-1 is ignored" in caplog.text


def test_a_newcomer_fetches_an_exact_and_finite_replica():
    group, fetched = LocalGroup(), []
    join = functools.partial(group.join, model(0), p=1, wire_dtype="bfloat16")
    diverged = jax.tree.map(lambda leaf: leaf * np.nan, model(1))
    with join() as first, join() as second, join() as newcomer:
        default = model(3)
        assert newcomer.fetch(default) is default, "nobody is training yet"
        first.exchange(diverged), second.exchange(model(2))
        threading.Thread(target=lambda: fetched.append(newcomer.fetch(default))).start()
        step_until(lambda: fetched, [first, second], [diverged, model(2)])
    assert_equal(fetched[0], model(2))
    assert newcomer.stats.fetches == 1


def test_a_newcomer_whose_fetch_times_out_copies_the_replica_and_its_step_later():
    group = LocalGroup()
    with group.join(model(0), p=0, step=50) as trained, group.join(model(1), p=0, timeout=0.3) as new:
        trained.exchange(model(0))  # and then evaluates
        assert_equal(new.fetch(model(1)), model(1))
        new._machine.timeout = 120
        replicas = step_until(lambda: new.stats.fetches, [trained, new], [model(0), model(1)])
    assert_equal(replicas, [model(0), model(0)])
    assert 50 < new.step <= trained.step == 50 + trained.stats.steps


def test_a_stale_replica_is_replaced_exactly_and_the_log_replays():
    group, events = LocalGroup(), []
    join = functools.partial(group.join, p=0.25, wire_dtype="bfloat16", log=events.append)
    with join(model(0), name="0", step=10**6) as ahead, join(model(1), name="1") as stale:
        replicas = step_until(lambda: stale.stats.exchanges, [ahead, stale], [model(0), model(1)])
    assert_equal(replicas, [model(0), model(0)])
    assert stale.stats.fetches >= 1
    init, step = lambda name: model(int(name)), lambda name, index, params: params
    assert_equal(asynchronous.replay(events, init, step, wire_dtype="bfloat16")["1"], model(0))


@pytest.mark.slow
@pytest.mark.parametrize("donate", [(), 0])
def test_a_loop_runs_at_most_one_step_ahead_of_its_device(donate):
    @functools.partial(jax.jit, donate_argnums=donate)
    def step(params):
        w = jax.lax.fori_loop(0, 8, lambda _, x: jnp.tanh(x @ x), params["w"])
        return params | {"w": w}, w[0, 0]

    params, losses = {"frozen": jnp.zeros(2), "w": jnp.ones((128, 128))}, []
    with LocalGroup().join(params) as peer:
        for _ in range(30):
            params, loss = step(params)
            losses.append(loss)
            params = peer.exchange(params)
            assert all(loss.is_ready() for loss in losses[:-2])  # one more, since outputs end singly


def test_exchange_does_not_wait_for_a_peer_that_stopped_stepping():
    group, events = LocalGroup(), []
    peer = group.join(model(0), p=1, timeout=0.05, log=events.append)
    with peer, group.join(model(1), p=0) as hung:
        hung.exchange(model(1))
        step_until(lambda: peer.stats.failures, [peer], [model(0)])
        steps = peer.stats.steps
        (after,) = step_until(lambda: peer.stats.steps > steps + 100, [peer], [model(0)])
    assert_equal(after, model(0))
    assert sum(event.kind == "snapshot" for event in events) <= 1


def test_a_run_on_threads_replays_from_its_log(tmp_path):
    group, log = LocalGroup(), asynchronous.EventFile(tmp_path / "events.jsonl")
    options = {"alpha": 0.4, "wire_dtype": "bfloat16"}
    step = jax.jit(
        lambda params, target: jax.tree.map(lambda x: x + 0.01 * jnp.sin(target - x), params)
    )
    may_join, may_stop = threading.Event(), threading.Event()

    def work(worker):
        if worker == 3:
            assert may_join.wait(120)
        params, deadline = model(worker), time.monotonic() + 120
        with group.join(params, p=0.3, name=str(worker), log=log, max_lag=np.inf, **options) as peer:
            params = peer.fetch(params) if worker == 3 else params
            while not may_stop.is_set() and time.monotonic() < deadline:
                params = peer.exchange(step(params, float(worker + peer.stats.steps % 3)))
                time.sleep(0.001 * (worker + 1))
                if peer.stats.exchanges >= 5:
                    (may_stop if worker == 3 else may_join).set()
            return peer.leave(params)

    replicas = group.run(work, workers=4)
    assert [params["w"].devices() for params in replicas] == [{device} for device in jax.devices()[:4]]
    events = asynchronous.read_events(log.path)
    assert [event.peer for event in events if event.kind == "fetch"] == ["3"]
    assert not asynchronous.one_sided_exchanges(events)

    def replay(events):
        again = lambda name, index, params: step(params, float(int(name) + index % 3))  # noqa: E731
        return asynchronous.replay(events, lambda name: model(int(name)), again, **options)

    assert_equal(replay(events), {str(worker): params for worker, params in enumerate(replicas)})
    with pytest.raises(ValueError, match="not in the log"):
        replay([event for event in events if event.peer == "3"])


def test_a_log_that_was_cut_short_can_be_read_and_continued(tmp_path):
    path, event = tmp_path / "events.jsonl", asynchronous.Event("join", "é\u2028", 0, 1.5)
    asynchronous.EventFile(path)(event)
    path.write_bytes(path.read_bytes() + b'{"kind": "ap')
    assert asynchronous.read_events(path) == [event]
    asynchronous.EventFile(path)(event)
    assert asynchronous.read_events(path) == [event, event]
    path.write_text("[1]")
    asynchronous.EventFile(path)
    assert path.read_text() == "[1]\n"  # a line that is no event stays
    with pytest.raises(ValueError, match="line 1"):
        asynchronous.read_events(path)


def test_a_worker_that_raises_leaves_its_group():
    group = LocalGroup()
    handed_over = group.join(model(0), p=0)

    def work(worker):
        (group.join(model(0), p=0) if worker else handed_over).exchange(model(0))
        raise OSError("no batch")

    with group.join(model(0), p=0) as bystander:
        with pytest.raises(OSError, match="no batch"):
            group.run(work, workers=2)
        assert bystander.others == []
        bystander.exchange(model(0))


def test_run_raises_the_error_of_a_worker():
    with pytest.raises(ZeroDivisionError, match="in worker 1"):
        LocalGroup().run(lambda worker: 1 / (worker - 1), workers=3)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"p": 2}, "p must"),
        ({"alpha": 0}, "alpha must"),
        ({"timeout": float("nan")}, "timeout must"),
        ({"wire_dtype": "int8"}, "wire_dtype must"),
        ({"mask": {"v": True}}, "mask must"),
        ({"wire_bits": 2}, "wire_bits must"),
        ({"wire_bits": 4, "wire_dtype": "bfloat16"}, "leave out wire_dtype"),
        ({"mask": False}, "no floating-point array"),
        ({"step": 1.5}, "step must"),
        ({"step": -1}, "step must"),
        ({"max_lag": -1}, "max_lag must"),
        ({"log": "events.jsonl"}, "log must"),
        ({"name": "taken"}, "already has"),
    ],
)
def test_join_names_a_bad_argument(options, named):
    group = LocalGroup()
    with group.join(model(0), name="taken") as peer:
        with pytest.raises(ValueError, match=named):
            group.join(model(0), **options)
        assert peer.others == []


def test_a_snapshot_that_raises_leaves_no_exchange_open():
    group = LocalGroup()
    with group.join(model(0), p=1) as peer, group.join(model(1), p=0) as other:
        peer._is_compiled = True  # so that the snapshot is the first to see the mistake
        with pytest.raises(ValueError, match="joined as"):
            peer.exchange(model(0) | {"b": jnp.zeros(4)})
        step_until(lambda: peer.stats.exchanges, [peer, other], [model(0), model(1)])
    assert peer.stats.failures == 1


def test_misuse_of_a_peer_is_named():
    with LocalGroup().join(model(0)) as peer:
        with pytest.raises(ValueError, match=r"params\['b'\] is float32\[4\]"):
            peer.exchange(model(0) | {"b": jnp.zeros(4)})
        with pytest.raises(ValueError, match=r"inside jax\.jit"):
            jax.jit(peer.exchange)(model(0))
    with pytest.raises(RuntimeError, match="has left"):
        peer.exchange(model(0))


@pytest.mark.slow
def test_without_ray_the_package_imports_and_ray_group_names_the_extra():
    program = (
        "import sys; sys.modules['ray'] = None; from gossip_jax import asynchronous; "
        "asynchronous.LocalGroup(); asynchronous.RayGroup()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "pip install '.[ray]'" in done.stderr.splitlines()[-1]


@pytest.mark.slow
def test_the_example_on_threads_learns():
    root = Path(__file__).parents[2]
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": "4", "PYTHONPATH": str(root)}
    command = [sys.executable, root / "examples" / "asynchronous_threads.py"]
    assert float(subprocess.check_output(command, env=environment, timeout=300).split()[-1]) < 0.05
