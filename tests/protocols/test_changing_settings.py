"""Properties that hold under any schedules of p, α and the learning rate, and in any wire format."""

import jax
import numpy as np
import optax
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import gossip_jax as gj
from gossip_jax.protocols import SPECS
from gossip_jax.runner import Config
from gossip_jax.runner.config import gain, resolve

W, PHASE, SIZE = 4, 256, 8
CODED = 4096  # smaller leaves are not sent in `wire_bits`
SEEDED = settings(derandomize=True, database=None, deadline=None)
WIRES = [{}, {"wire_dtype": "bfloat16"}, {"wire_dtype": "float16"}, {"wire_bits": 4}]
CONSERVING = ["elastic_gossip", "corrected_gossip", "dpsgd", "gossip_pga", "local_sgd"]
PROGRAMS = {}


def phases(*values):
    """Draws a value for each third of a run."""
    return st.tuples(*[st.sampled_from(values)] * 3)


P, ALPHA = phases(1, 1 / 4, 1 / 16, 1 / 64), phases(0.125, 0.25, 0.5)


def trained(name, wire, start, linear, curvature, p, alpha, rate):
    """Returns the replicas after SGD on quadratics. All schedules share one program."""
    spec = SPECS[name]

    def train(x, linear, curvature, values):
        now = {key: lambda count, one=one: one[count // PHASE] for key, one in values.items()}
        options = {one.name: now.get(one.name, one.default_for(W)) for one in spec.options} | wire
        options |= {"period": 3} if spec.has("period") else {}
        options |= {"learning_rate": now["rate"]} if spec.follows_learning_rate else {}
        draw = gj.pairing(W, now["p"]) if spec.needs_schedule else None
        optimizer = gj.decentralise(optax.sgd(now["rate"]), spec.build(**options), draw)

        def step(carry, _):
            return gj.apply_gradients(
                optimizer, curvature * carry[0] - linear, carry[1], carry[0]
            ), None

        return jax.lax.scan(step, (x, optimizer.init(x)), length=3 * PHASE)[0][0]

    config = resolve(Config(protocol="corrected_gossip", peers="pairing", workers=W))
    values = {"p": p, "alpha": alpha, "rate": rate, "gain": gain.derive(config, p, alpha)}
    program = jax.jit(jax.vmap(train, (0, 0, 0, None), axis_name="workers"))
    program = PROGRAMS.setdefault((name, str(wire)), program)
    arguments = start, linear, curvature, {key: np.float32(one) for key, one in values.items()}
    return np.asarray(program(*jax.tree.map(np.float32, arguments)), float)


@st.composite
def protocols(draw):
    name = draw(st.sampled_from(CONSERVING))
    return name, draw(st.sampled_from([one for one in WIRES if all(map(SPECS[name].has, one))]))


@pytest.mark.slow
@settings(SEEDED, max_examples=20)
@given(protocols(), P, ALPHA, phases(1e-5, 1e-4, 0), st.integers(0, 99))
@example(("local_sgd", WIRES[1]), (1, 1, 1), (0.5, 0.5, 0.5), (1e-5, 1e-5, 1e-5), 0)
def test_the_mean_replica_moves_by_the_mean_update(protocol, p, alpha, rate, seed):
    rng, shape = np.random.default_rng(seed), (W, CODED if "wire_bits" in protocol[1] else SIZE)
    start = np.float32(np.broadcast_to(rng.uniform(0.02, 0.06, shape[1]), shape))
    linear = rng.normal(0.3, 1, shape)
    found = trained(*protocol, start, linear, np.zeros(shape), p, alpha, rate)
    moved = (found - start).mean(axis=0)
    # Each step may round by half of the last digit of a float32 below 0.5.
    np.testing.assert_allclose(moved, PHASE * sum(rate) * linear.mean(axis=0), atol=3 * PHASE * 2**-26)


@pytest.mark.slow
@settings(SEEDED, max_examples=40)
@given(st.sampled_from(WIRES[:2]), P, ALPHA, phases(0.05, 0.01, 0.002), st.integers(0, 99))
@example({}, (1, 1 / 64, 1 / 64), (0.5, 0.5, 0.5), (0.05, 0.002, 0.002), 0)
def test_corrected_gossip_ends_no_worse_than_elastic_gossip(wire, p, alpha, rate, seed):
    rng = np.random.default_rng(seed)
    linear, curvature = rng.normal(size=(W, SIZE)), rng.uniform(0.5, 2, (W, SIZE))
    optimum = linear.sum(axis=0) / curvature.sum(axis=0)
    start = np.tile(optimum, (W, 1))  # so that the distance at the end is only the workers' drift
    corrected, elastic = (
        np.linalg.norm(trained(name, wire, start, linear, curvature, p, alpha, rate) - optimum)
        for name in ("corrected_gossip", "elastic_gossip")
    )
    assert corrected <= elastic
