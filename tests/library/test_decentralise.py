"""`decentralise` composes a protocol with a local optimizer, and draws the rounds itself."""

import inspect
import subprocess
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.training.train_state import TrainState

import gossip_jax as gj
from gossip_jax.spec._protocol import Protocol
from tests.protocols.test_silence import SIZE, all_exchanges, compiled, exchanges_outside_conditionals
from tests.support.cases import BACKENDS, TRAJECTORIES, constant_rate
from tests.support.commands import ENVIRONMENT, ROOT
from tests.support.hlo import AS_IN_USE

W, UPDATES = 4, 6
KEY = gj.keys.run_key(7)
DRAW = gj.uniform_peers(W, p=0.5)


@pytest.fixture
def params(rng) -> np.ndarray:
    return rng.uniform(-1, 1, (W, 3)).astype(np.float32)


@pytest.fixture
def grads(rng) -> np.ndarray:
    return rng.uniform(-1, 1, (W, UPDATES, 3)).astype(np.float32)


@pytest.mark.slow
def test_creating_an_optimizer_does_not_initialise_the_backend():
    """`jax.distributed.initialize` must run before anything uses a device."""
    program = """
import gossip_jax as gj, jax, optax
gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.5), gj.uniform_peers(3, p=0.5))
jax.config.update("jax_num_cpu_devices", 3)
assert jax.device_count() == 3
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=ENVIRONMENT, check=True)


def train(optimizer, params, grads, rounds=None):
    """One worker's parameters after a step for each row of grads."""

    def step(carry, row):
        params, state = carry
        grads, round = row
        told = {} if round is None else {"round": round}
        updates, state = optimizer.update(grads, state, params, **told)
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (params, optimizer.init(params)), (grads, rounds))[0][0]


def mapped(backend, optimizer, params, grads, rounds=None):
    def one(params, grads, rounds):
        return train(optimizer, params, grads, rounds)

    return np.asarray(gj.place(W, backend).map(one, (0, 0, None))(params, grads, rounds))


def drawn():
    return jax.vmap(DRAW, in_axes=(None, 0))(KEY, jnp.arange(1, UPDATES + 1))


@pytest.mark.parametrize("name", gj.protocols.SPECS)
def test_a_protocol_with_default_options_declares_its_position(name, params):
    spec = gj.protocols.SPECS[name]
    options = {option.name: option.default_for(W) for option in spec.options}
    assert spec.join(optax.sgd(0.1), **options, **constant_rate(spec)).init(params) is not None
    options.pop("delayed", None)
    protocol = (spec.make or spec.factory)(**options)
    assert isinstance(protocol, Protocol)
    assert (protocol.place == "before") == spec.averages_gradients


OF_ALL = [name for name, spec in gj.protocols.SPECS.items() if spec.rounds == "none"]


@pytest.mark.slow_but_one
@pytest.mark.parametrize("name", OF_ALL)
def test_collective_protocols_need_no_schedule(name, params, grads):
    spec = gj.protocols.SPECS[name]
    options = {option.name: option.default_for(W) for option in spec.options}
    options |= {name: value for name, value in {"period": 4, "start": 2}.items() if name in options}
    protocol = (spec.make or spec.factory)(**options, **constant_rate(spec))
    drawn = mapped("vmap", gj.decentralise(optax.sgd(0.1), protocol, DRAW), params, grads)
    itself = mapped("vmap", gj.decentralise(optax.sgd(0.1), protocol), params, grads)
    np.testing.assert_array_equal(itself, drawn)
    alone = params - 0.1 * grads.sum(axis=1)
    assert (np.abs(itself - alone).max() > 0.01) == (name != "no_communication") == spec.needs_all


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.slow
def test_drawn_rounds_are_determined_by_key_and_step(backend, params, grads):
    local, gossip = optax.sgd(0.1, momentum=0.5), gj.elastic_gossip(0.3)
    told = mapped(backend, optax.chain(local, gossip), params, grads, drawn())
    itself = mapped(backend, gj.decentralise(local, gossip, DRAW, KEY), params, grads)
    alone = mapped(backend, local, params, grads)
    np.testing.assert_array_equal(itself, told)
    assert np.abs(itself - alone).max() > 0.01


@pytest.mark.slow
def test_the_rounds_key_of_a_seed_gives_the_rounds_of_the_trainer(params, grads):
    local, gossip = optax.sgd(0.1), gj.elastic_gossip(0.3)
    recorded = gj.training.draw_rounds(DRAW, gj.keys.run_key(5), 1, UPDATES)
    trainer = gj.decentralise(local, gossip, explicit_rounds=True)
    own_loop = gj.decentralise(local, gossip, DRAW, gj.training.rounds_key(5))
    expected = mapped("vmap", trainer, params, grads, recorded)
    np.testing.assert_array_equal(mapped("vmap", own_loop, params, grads), expected)


def test_with_explicit_rounds_the_state_has_no_step_counter(params):
    local, protocol = optax.adam(0.1), gj.diloco()
    state = gj.decentralise(local, protocol, explicit_rounds=True).init(params)
    assert jax.tree.structure(state) == jax.tree.structure(optax.chain(local, protocol).init(params))
    with pytest.raises(ValueError, match="explicit_rounds"):
        gj.decentralise(local, protocol, DRAW, explicit_rounds=True)


def test_a_gradient_protocol_is_applied_before_the_optimizer(params, grads):
    local = optax.rmsprop(0.1)  # not linear, so that the order shows
    want = mapped("vmap", optax.chain(gj.all_reduce(), local), params, grads)
    actual = mapped("vmap", gj.decentralise(local, gj.all_reduce(), DRAW), params, grads)
    np.testing.assert_array_equal(actual, want)


def test_an_explicit_round_overrides_the_schedule(params, grads):
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.3), DRAW, KEY)
    silent = gj.Round(np.full((UPDATES, W), -1), np.arange(UPDATES) + 1)
    want = mapped("vmap", optax.sgd(0.1), params, grads)
    np.testing.assert_array_equal(mapped("vmap", optimizer, params, grads, silent), want)


def one_update(optimizer):
    def update(carry, updates):
        params, state = carry
        updates, state = optimizer.update(updates, state, params)
        return optax.apply_updates(params, updates), state

    return update


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.slow
def test_exchanges_stay_conditional_with_per_worker_step_counters(backend):
    """Also if the local optimizer has a counter of its own."""
    schedule = optax.linear_schedule(0.1, 0.0, 10)
    optimizer = gj.decentralise(optax.sgd(schedule), gj.elastic_gossip(0.3), DRAW)
    replicas = jnp.zeros((W, SIZE))
    carry = (replicas, jax.vmap(optimizer.init)(replicas))
    program = compiled(one_update(optimizer), backend, W, (carry, replicas), (0, 0))
    assert all_exchanges(program, backend), "the checker must see the exchanges that there are"
    assert exchanges_outside_conditionals(program, backend) == []


@pytest.mark.slow
def test_exchanges_stay_conditional_with_several_workers_per_device():
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.3), gj.uniform_peers(8, p=0.5))
    replicas = jnp.zeros((8, SIZE))
    carry = (replicas, jax.vmap(optimizer.init)(replicas))
    placed = gj.place(8, "shard_map", devices=jax.devices()[:4]).map(one_update(optimizer), (0, 0))
    program = placed.lower(carry, replicas).compile(compiler_options=AS_IN_USE).as_text()
    for kind in ("vmap", "shard_map"):  # neither within a device nor between devices
        assert all_exchanges(program or "", kind)
        assert exchanges_outside_conditionals(program or "", kind) == []


@pytest.mark.slow
def test_exchanges_stay_conditional_with_rounds_drawn_from_batched_counters():
    gossip = gj.elastic_gossip(0.3)

    def update(carry, updates):
        params, count = carry
        round = DRAW(KEY, count)
        updates, _ = gossip.update(updates, optax.EmptyState(), params, round=round)
        return params + updates, count + 1

    replicas = jnp.zeros((W, SIZE))
    carry = (replicas, jnp.ones(W, jnp.int32))
    program = compiled(update, "vmap", W, (carry, replicas), (0, 0))
    assert all_exchanges(program, "vmap")
    assert exchanges_outside_conditionals(program, "vmap") == []


@pytest.mark.parametrize("check_vma", [False, True])
@pytest.mark.slow
def test_it_draws_its_rounds_under_a_bare_shard_map(check_vma, params, grads):
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.3), DRAW, KEY)
    mesh = jax.make_mesh((W,), ("workers",), axis_types=(jax.sharding.AxisType.Auto,))
    spec = jax.sharding.PartitionSpec("workers")

    def one(params, state, grads):
        params, state, grads = jax.tree.map(lambda x: x[0], (params, state, grads))
        updates, state = optimizer.update(grads, state, params)
        return jax.tree.map(lambda x: x[None], (optax.apply_updates(params, updates), state))

    step = jax.shard_map(
        one, mesh=mesh, in_specs=(spec, spec, spec), out_specs=spec, check_vma=check_vma
    )
    replicas, state = jnp.asarray(params), jax.vmap(optimizer.init)(params)
    for t in range(UPDATES):
        replicas, state = jax.jit(step)(replicas, state, grads[:, t])
    np.testing.assert_allclose(replicas, mapped("vmap", optimizer, params, grads), rtol=0, atol=1e-6)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("case", TRAJECTORIES, ids=lambda case: case.name)
def test_every_protocol_runs_under_a_bare_shard_map(case):
    """shard_map requires both branches of a conditional to vary over the same axes.

    This must hold for parameters that are sharded over another axis, and for those that are not.
    """
    optimizer = gj.decentralise(optax.sgd(0.1), case.make())
    round, params = case.draw(W)(KEY, 1), {"a": jnp.ones((W, 2)), "b": jnp.ones((W, 6))}
    state = jax.vmap(optimizer.init)(params)

    def one(params, state):
        own = jax.tree.map(lambda x: x[0], (params, state))
        return jax.tree.map(lambda x: x[None], optimizer.update(own[0], own[1], own[0], round=round))

    def spec(leaf):
        return jax.P("workers", "model") if leaf.shape[1:] == (6,) else jax.P("workers")

    specs = jax.tree.map(spec, (params, state))
    mesh = jax.make_mesh((W, 2), ("workers", "model"), axis_types=(jax.sharding.AxisType.Auto,) * 2)
    step = jax.shard_map(one, mesh=mesh, in_specs=specs, out_specs=specs)
    assert jax.eval_shape(step, params, state)


@pytest.mark.slow
def test_flax_applies_gradients_without_knowing_of_rounds(params, grads):
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.3), DRAW, KEY)

    def one(params, grads):
        state = TrainState.create(apply_fn=None, params={"w": params}, tx=optimizer)

        def step(state, grads):
            return state.apply_gradients(grads={"w": grads}), None

        return jax.lax.scan(step, state, grads)[0].params["w"]

    actual = jax.jit(jax.vmap(one, axis_name="workers"))(params, grads)
    np.testing.assert_allclose(actual, mapped("vmap", optimizer, params, grads), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_it_runs_on_stacked_values_in_a_jit_with_shardings(params, grads):
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.3), DRAW, KEY)
    mesh = jax.make_mesh((W,), ("workers",), axis_types=(jax.sharding.AxisType.Auto,))
    whole = gj.stacked(optimizer, mesh=mesh)
    want = mapped("vmap", optimizer, params, grads[:, :3])
    params = jax.device_put(params, jax.NamedSharding(mesh, jax.P("workers")))
    state = whole.init(params)
    for t in range(3):
        updates, state = jax.jit(whole.update)(grads[:, t], state, params)
        params = params + updates
    np.testing.assert_allclose(params, want, rtol=0, atol=1e-6)


decentralise: Any = gj.decentralise  # whatever is passed


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: decentralise(gj.elastic_gossip(0.5), optax.sgd(0.1)), ValueError, "comes first"),
        (lambda: decentralise(optax.sgd(0.1), optax.sgd(0.1)), TypeError, "an optax transformation"),
        (lambda: decentralise(optax.sgd(0.1), None), TypeError, "got None"),
        (lambda: decentralise(optax.sgd(0.1), gj.all_reduce(), key=KEY), ValueError, "without a draw"),
        (lambda: decentralise(optax.sgd(0.1), gj.all_reduce(), 0.5), TypeError, "got 0.5"),
        (lambda: decentralise(optax.sgd(0.1), gj.all_reduce(), DRAW, 3), TypeError, "got 3"),
        (lambda: decentralise(0.1, gj.all_reduce()), TypeError, "got 0.1"),
        (lambda: decentralise(optax.sgd(0.1), gj.dpsgd), TypeError, "call dpsgd to make the protocol"),
    ],
)
def test_invalid_arguments_are_refused(make, error, message):
    with pytest.raises(error, match=message):
        make()


KEEPS_A_COPY = {
    "schedule_free": lambda: optax.contrib.schedule_free(optax.sgd(0.1), 0.1),
    "sam": lambda: optax.contrib.sam(optax.sgd(0.1), optax.sgd(0.05)),
}
TAKES_BACK = {
    "mechanize": lambda: optax.contrib.mechanize(optax.sgd(0.1)),
    "madgrad": lambda: optax.contrib.madgrad(0.1),
    "cocob": lambda: optax.contrib.cocob(0.1),
}


@pytest.mark.parametrize("name", KEEPS_A_COPY | TAKES_BACK)
def test_an_optimizer_with_its_own_parameter_copy_is_refused_at_any_depth(name):
    local = (KEEPS_A_COPY | TAKES_BACK)[name]()
    message = rf"{name}\(decentralise\(optimizer" if name in KEEPS_A_COPY else "undoes each exchange"
    for optimizer in (local, optax.chain(optax.clip(1.0), local)):
        with pytest.raises(ValueError, match=message):
            gj.decentralise(optimizer, gj.elastic_gossip(0.5), DRAW).init(jnp.zeros(3))
    gj.decentralise(local, gj.all_reduce(), DRAW).init(jnp.zeros(3))


@pytest.mark.parametrize("protocol", [gj.elastic_gossip(0.5), gj.all_reduce()])
def test_a_line_search_optimizer_is_refused(protocol):
    backtracking = optax.chain(optax.sgd(1.0), optax.scale_by_backtracking_linesearch(10))
    for local in (optax.lbfgs(), backtracking):
        with pytest.raises(ValueError, match="line search"):
            gj.decentralise(local, protocol, DRAW).init(jnp.zeros(3))


@pytest.mark.parametrize(
    "protocol",
    [gj.exact_diffusion(), gj.gradient_tracking(), gj.quasi_global_momentum(learning_rate=1.0)],
)
def test_accumulation_is_refused_inside_protocols_that_add_to_each_update(protocol):
    params, local = jnp.ones(3), optax.sgd(0.1)
    for accumulating in (optax.MultiSteps(local, 2), optax.chain(local, optax.apply_every(2))):
        with pytest.raises(ValueError, match="Accumulate around it"):
            gj.decentralise(accumulating, protocol).init(params)
    optax.MultiSteps(gj.decentralise(local, protocol), 2).init(params)
    gj.decentralise(optax.MultiSteps(local, 2), gj.gradient_tracking("gradients")).init(params)


def test_the_state_of_another_optimizer_is_refused():
    """As when a run switches from All-reduce to gossip."""
    before = gj.decentralise(optax.adam(0.1), gj.all_reduce())
    after = gj.decentralise(optax.adam(0.1), gj.elastic_gossip(0.5), gj.uniform_peers(2, p=1.0))
    params = jnp.ones((2, 3))
    state = jax.vmap(before.init)(params)
    with pytest.raises(TypeError, match="the state belongs to another optimizer"):
        jax.vmap(after.update, axis_name="workers")(params, state, params)


@pytest.mark.slow
def test_two_models_are_exchanged_as_one():
    """The documented actor-critic recipe: an optimizer for each model, and one exchange for both."""
    local = optax.partition(
        {"actor": optax.sgd(0.0), "critic": optax.sgd(1.0)}, {"actor": "actor", "critic": "critic"}
    )
    optimizer = gj.decentralise(local, gj.elastic_gossip(0.5), gj.pairing(2, p=1.0))
    params = {"actor": jnp.array([[0.0], [2.0]]), "critic": jnp.array([[4.0], [0.0]])}
    state = jax.vmap(optimizer.init)(params)
    grads = jax.tree.map(jnp.ones_like, params)
    updates, _ = jax.vmap(optimizer.update, axis_name="workers")(grads, state, params)
    moved: Any = optax.apply_updates(params, updates)
    assert {name: leaf.tolist() for name, leaf in moved.items()} == {
        "actor": [[1.0], [1.0]],
        "critic": [[1.0], [1.0]],
    }


@pytest.mark.slow
def test_parameters_without_an_update_are_named():
    """Equinox uses None for frozen layers, and optimizers pass it through."""
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(0.5), DRAW)
    params = {"frozen": jnp.ones((W, 2)), "head": jnp.ones((W, 2))}
    state = jax.vmap(optimizer.init)(params)
    gradients: Any = params | {"frozen": None}
    with pytest.raises(ValueError, match=r"no update for the parameter \['frozen'\]"):
        jax.vmap(optimizer.update, axis_name="workers")(gradients, state, params)


def is_optimizer(make: Any) -> bool:
    """Whether the learning rate is its only required argument."""
    arguments = inspect.signature(make).parameters.values() if inspect.isfunction(make) else ()
    return [a.name for a in arguments if a.default is a.empty] == ["learning_rate"]


OF_OPTAX = {
    name: make
    for module in (optax, optax.contrib)
    for name, make in vars(module).items()
    if is_optimizer(make)
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # raised by optax
def test_every_optax_optimizer_preserves_the_exchange_or_is_refused():
    """The next update must not undo the change that an exchange made to a replica."""
    params, gradient, moved = jnp.ones((3, 2)), jnp.full((3, 2), 0.5), 0.25
    others = {"obj_fn": lambda x: jnp.sum(x**2)}  # which sophia asks for
    refused = set()
    for name, make in (OF_OPTAX | TAKES_BACK).items():
        local = make() if name in TAKES_BACK else make(0.01)
        try:
            gj.decentralise(local, gj.elastic_gossip(0.5), DRAW).init(params)
        except ValueError:
            refused.add(name)
            continue
        update: Any = optax.with_extra_args_support(local).update
        state = local.init(params)
        with jax.numpy_dtype_promotion("standard"):
            before, _ = update(gradient, state, params, **others)
            after, _ = update(gradient, state, params + moved, **others)
        assert jnp.abs(after - before).max() < 0.1 * moved, name
    assert refused >= {*TAKES_BACK}
    assert len(OF_OPTAX) > len(refused) + 20


@pytest.mark.slow
def test_nested_optimizers_draw_independent_rounds():
    """As with gossip within and between hosts: the two levels have different rounds."""
    for p_of_chips, p_of_hosts, want in (
        (1.0, 0.0, [[0.5, 0.5, 2.5, 2.5], [4.5, 4.5, 6.5, 6.5]]),
        (0.0, 1.0, [[2, 3, 4, 5], [2, 3, 4, 5]]),
    ):
        chips = gj.elastic_gossip(0.5, axis_name="chips")
        hosts = gj.elastic_gossip(0.5, axis_name="hosts")
        inner = gj.decentralise(optax.sgd(0.0), chips, gj.schedules.random_turn(PAIRS, p_of_chips))
        draw = gj.pairing(2, p_of_hosts)
        for optimizer, told in (
            (gj.decentralise(inner, hosts, draw), {}),
            (gj.decentralise(inner, hosts), {"round": draw(KEY, 1)}),  # that of the hosts
        ):

            def one(x, optimizer=optimizer, told=told):
                updates, _ = optimizer.update(x, optimizer.init(x), x, **told)
                return x + updates

            both = jax.vmap(jax.vmap(one, axis_name="chips"), axis_name="hosts")
            np.testing.assert_allclose(both(jnp.arange(8.0).reshape(2, 4)), want)


@pytest.mark.slow
def test_nested_optimizers_do_not_undo_each_other():
    """They would if both levels always communicated at the same steps."""
    draw = gj.uniform_peers(2, p=1 / 8)
    inner = gj.decentralise(optax.sgd(0.0), gj.elastic_gossip(0.5, axis_name="chips"), draw)
    both = gj.decentralise(inner, gj.elastic_gossip(0.5, axis_name="hosts"), draw)

    def one(x):
        def step(carry, _):
            x, state = carry
            updates, state = both.update(x, state, x)
            return (x + updates, state), None

        return jax.lax.scan(step, (x, both.init(x)), length=100)[0][0]

    mapped = jax.jit(jax.vmap(jax.vmap(one, axis_name="chips"), axis_name="hosts"))
    np.testing.assert_allclose(mapped(jnp.array([[0.0, 1], [1, 0]])), 0.5, atol=1e-6)


PAIRS = gj.graphs.from_edges(4, [(0, 1), (2, 3)])


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("is_placed", [True, False])
@pytest.mark.slow
def test_a_step_whose_optimizer_state_is_placed_is_compiled_once(backend, is_placed, caplog):
    """As in the README: parameters and optimizer state are replicated alike."""
    optimizer = gj.decentralise(optax.sgd(0.1, momentum=0.5), gj.elastic_gossip(0.3), DRAW)
    workers = gj.place(W, backend)

    def step(params, state):
        updates, state = optimizer.update(params, state, params)
        return optax.apply_updates(params, updates), state

    mapped = workers.map(step, (0, 0))
    params = workers.replicate(jnp.ones(3))
    state = jax.vmap(optimizer.init)(jnp.ones((W, 3)))
    if is_placed:
        state = workers.replicate(optimizer.init(jnp.ones(3)))
    params, state = mapped(params, state)
    with jax.log_compiles():
        mapped(params, state)
    compiled_anew = any("Compiling" in record.getMessage() for record in caplog.records)
    assert compiled_anew == (not is_placed)


@pytest.mark.parametrize(
    "of_step",
    [jax.random.fold_in, lambda key, step: jax.random.fold_in(jax.random.split(key)[0], step)],
    ids=["folded", "split"],
)
@pytest.mark.slow_but_one
def test_the_default_rounds_are_independent_of_a_loops_own_numbers(of_step):
    optimizer = gj.decentralise(optax.sgd(0.0), gj.gossiping_sgd(), gj.pairing(2, p=1 / 8))

    def worker(params):
        def step(state, t):
            key = jax.random.fold_in(of_step(jax.random.key(0), t), gj.worker_index())
            moved, state = gj.apply_gradients(optimizer, params, state, params)
            return state, (jax.random.uniform(key), moved != params)

        return jax.lax.scan(step, optimizer.init(params), jnp.arange(1, 2001))[1]

    numbers, has_pulled = jax.device_get(jax.vmap(worker, axis_name="workers")(jnp.arange(2.0)))
    assert numbers[0][has_pulled[0]].mean() == pytest.approx(0.5, abs=0.1)
