"""Every protocol beyond the thesis follows its equations, step by step, in every backend.

Its invariants are checked in the same test, which runs one compiled program on several inputs.
"""

from typing import Any

import numpy as np
import pytest

from gossip_jax.protocols._pushing import PushState
from gossip_jax.spec._delayed import InFlight
from tests.support.cases import (
    TRAJECTORIES,
    UPDATES,
    as_matrices,
    drawn,
    joined,
    local_optimizer,
    of_type,
    runner,
    values,
)


def grid():
    """Each case runs with five workers and under pmap. A protocol's first case also runs with one."""
    seen = set()
    for index, case in enumerate(TRAJECTORIES):
        yield pytest.param(case, "vmap", 5, id=f"{case.name}-vmap-5")
        further = [("pmap", (3, 2, 3)[index % 3]), *[("vmap", 1)] * (case.protocol not in seen)]
        seen.add(case.protocol)
        for backend, size in further:
            name = f"{case.name}-{backend}-{size}"
            yield pytest.param(case, backend, size, id=name, marks=pytest.mark.slow)


# In these, workers differ in their turn, in the weight of an update, or by a one-step delay.
OF_THEIR_OWN = (
    "elastic_averaging, staggered",
    "push_sum, peers",
    "push_sum, star",
    "push_sum, delayed",
    "dpsgd, delayed",
)
CONSTANT_SUM = (
    "push_sum, delayed",
    "push_sum, star",
    "push_sum, peers",
    "gosgd",
    "gossip_pga",
    "choco, top_k",
    "choco, sign",
    "gradient_tracking",
    "corrected_gossip",
    "exact_diffusion",
    "exact_diffusion, D²",
    "dpsgd, MATCHA",
)


@pytest.mark.parametrize(("case", "backend", "num_workers"), list(grid()))
@pytest.mark.every_platform
def test_updates_match_the_oracle_and_preserve_invariants(case, backend, num_workers, rng):
    start, gradients = values(rng, num_workers)
    rounds = drawn(case.draw(num_workers))
    local = local_optimizer(nesterov=case.nesterov)
    run = runner(case.make(), rounds, num_workers, backend, local)
    found, _ = run(start, gradients)
    wanted = case.oracle(start, gradients, as_matrices(rounds))
    np.testing.assert_allclose(found, wanted, rtol=0, atol=2e-5)

    # With equal gradients on equal replicas, communication has no effect.
    if case.name not in OF_THEIR_OWN:
        alike, _ = run(start, np.broadcast_to(gradients[:, :1], gradients.shape))
        np.testing.assert_array_equal(alike, np.broadcast_to(alike[:, :1], alike.shape))

    if case.name in CONSTANT_SUM and num_workers > 1:
        apart = rng.normal(size=start.shape)
        mixed, state = run(apart, np.zeros((UPDATES, *start.shape)))
        total, sums = kept(case.name, mixed[-1], state)
        np.testing.assert_allclose(total, num_workers, rtol=1e-6)
        np.testing.assert_allclose(sums, apart.sum(axis=0), rtol=0, atol=1e-5)
        assert np.abs(mixed[-1] - apart).max() > 0.1


def kept(name: str, replicas: np.ndarray, state: Any) -> tuple[float, np.ndarray]:
    """Σ w and Σ w z, including messages in flight. Weights are 1, except in push-sum protocols."""
    if not name.startswith(("push_sum", "gosgd")):
        return len(replicas), replicas.sum(axis=0)
    weight = of_type(state, PushState).weight
    total, sums = weight.sum(), (weight[:, None] * replicas).sum(axis=0)
    if "delayed" in name:
        flight = of_type(state, InFlight)
        assert flight.weight.sum() > 0
        total, sums = total + flight.weight.sum(), sums + joined(flight.total).sum(axis=0)
    return total, sums
