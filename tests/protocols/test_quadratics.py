"""Heterogeneous quadratics: which protocols reach the global optimum at a constant step size.

`python -m tests.protocols.test_quadratics PATH` draws the figure of docs/choosing.md.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import graphs

W, SIZE = 6, 3
EXACT = {
    "gradient_tracking": gj.gradient_tracking,
    "gradient_tracking, of gradients": lambda: gj.gradient_tracking("gradients"),
    "exact_diffusion": gj.exact_diffusion,
}
BIASED = {
    "dpsgd, awc": gj.dpsgd,
    "dpsgd, atc": lambda: gj.dpsgd("atc"),
    "quasi_global_momentum": lambda: gj.quasi_global_momentum(learning_rate=1.0),
}


def problems() -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Each worker's A [W, n, n] and b [W, n] of the loss ½ x A x - b x, and the global optimum."""
    rng = np.random.default_rng(0)
    root = rng.normal(size=(W, SIZE, SIZE)) / SIZE**0.5
    curvature = root @ root.swapaxes(1, 2) + 0.5 * np.eye(SIZE)
    linear = 2 * rng.normal(size=(W, SIZE))
    return curvature, linear, np.linalg.solve(curvature.sum(axis=0), linear.sum(axis=0))


def distances(protocol, step_size: float, updates: int = 6000) -> np.ndarray:
    """The worst worker's distance to the optimum after each step, in float64."""
    with jax.enable_x64(True):
        curvature, linear, optimum = (jnp.asarray(value) for value in problems())
        optimizer = gj.decentralise(optax.sgd(step_size), protocol)
        draw = gj.schedules.static(graphs.ring(W))

        def train(curvature, linear):
            def update(carry, step):
                x, state = carry
                gradient = curvature @ x - linear
                round = draw(gj.keys.run_key(0), step)
                moves, state = optimizer.update(gradient, state, x, round=round)
                x = x + moves
                return (x, state), jnp.linalg.norm(x - optimum)

            x = jnp.zeros(SIZE)
            steps = jnp.arange(1, updates + 1)
            return jax.lax.scan(update, (x, optimizer.init(x)), steps)[1]

        return np.asarray(jax.jit(jax.vmap(train, axis_name="workers"))(curvature, linear)).max(axis=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT)
def test_exact_protocols_reach_the_optimum_at_a_constant_step_size(name):
    assert distances(EXACT[name](), 0.1)[-1] < 1e-6


@pytest.mark.parametrize("name", BIASED)
@pytest.mark.slow
def test_the_bias_of_inexact_protocols_falls_with_the_step_size(name):
    large, small = (distances(BIASED[name](), step_size)[-1] for step_size in (0.1, 0.025))
    assert large > 1e-2
    assert 2 < large / small < 8


def draw_figure(path: str) -> None:
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(figsize=(7, 4))
    for index, (name, make) in enumerate({**EXACT, **BIASED}.items()):
        width = 5 - index % 3 * 2  # keeps overlapping lines visible
        axes.semilogy(distances(make(), 0.1, 600), label=name, linewidth=width)
    axes.semilogy(distances(gj.dpsgd(), 0.025, 600), ":", label="dpsgd, awc, a quarter of the step")
    axes.set_xlabel("update")
    axes.set_ylabel("worst worker's distance to the optimum")
    axes.set_ylim(1e-10)
    axes.legend(fontsize=8)
    figure.tight_layout()
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    draw_figure(sys.argv[1])
