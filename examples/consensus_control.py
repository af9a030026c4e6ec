"""Consensus control by phases (Kong et al., 2021, https://arxiv.org/abs/2102.04828).

The workers stay close together in one third of the run, and rarely communicate in the other two.
Run `python examples/consensus_control.py`; it writes `consensus_control/over_bytes.png`.
"""

import functools

import matplotlib.pyplot as plt

from gossip_jax import runner

TARGET, RARELY = 1.0, 1 / 64


def in_phase(phase: int, now: runner.Measurement) -> dict[str, float]:
    """Holds the consensus distance below the target in one phase."""
    if 3 * now.step // now.num_steps != phase:
        return {"p": RARELY}
    return runner.consensus_control(now, TARGET)


def main(steps: int = 600, out: str = "consensus_control") -> runner.TableResults:
    """Compares the three phases with constant p, on non-IID digits."""
    settings = {"workers": 8, "shards": "dirichlet", "dirichlet_alpha": 0.1, "steps": steps}
    settings |= {"width": 64, "learning_rate": 0.05, "momentum": 0.9, "dropout": 0.0}
    rows: dict[str, dict] = {f"p = 1/{n}": {"p": 1 / n} for n in (64, 16, 4)}
    for phase in range(3):
        controller = functools.partial(in_phase, phase)
        rows[f"phase {phase + 1}"] = {"controller": controller, "control_every": steps // 30}
    results = runner.table({"settings": settings, "rows": rows}, seeds=1, out=out, backend="vmap")
    figure, ax = plt.subplots(layout="constrained")
    results.plot(x="bytes", y="test_accuracy", of="aggregate", ax=ax)
    figure.savefig(f"{out}/over_bytes.png")
    return results


if __name__ == "__main__":
    main()
