"""What GPUs and TPUs do otherwise than CPUs, as XLA's sources describe it. The CPU stands in."""

import threading
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner.trainer.compilation import compiler
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.feed import Feed
from gossip_jax.runner.trainer.steps.compiled import Looped

X = np.ones((64, 2), np.float32)
TASK = runner.Task(
    data=runner.Dataset(X, X[:3], validation=X[:3]),
    init=lambda key: jnp.ones(2),
    loss=lambda params, batch: jnp.mean(batch @ params) ** 2,
)


def train(out, **settings):
    usual = {"workers": 2, "batch_size": 8, "epochs": 1, "backend": "vmap", "cache": False}
    config = runner.Config(**usual | settings, out=out)
    return runner.train(TASK, config, quiet=True).scores["aggregate_loss"]


def on_gpu(**statistics):
    device = SimpleNamespace(platform="gpu", process_index=0, memory_stats=lambda: statistics)
    return gj.Placement(2, "vmap", "workers", (device,))


@pytest.mark.parametrize(("fraction", "limit"), [("", 950), (".8", 1000)])
def test_a_limit_that_is_the_whole_gpu_leaves_room_for_the_driver(fraction, limit, monkeypatch):
    monkeypatch.setattr("os.environ", {"XLA_CLIENT_MEM_FRACTION": fraction} if fraction else {})
    assert capacity.free(on_gpu(bytes_limit=1000), capacity.Host(), 0) == limit


def test_memory_that_other_arrays_use_is_not_available(monkeypatch):
    monkeypatch.setattr("os.environ", {"XLA_CLIENT_MEM_FRACTION": ".8"})
    placement, frozen = on_gpu(bytes_limit=1000, bytes_in_use=700), jnp.zeros(100)
    assert capacity.in_use(placement, frozen) == 300
    capacity.require_frozen_fit(frozen, placement)
    with pytest.raises(ValueError, match="300 bytes are available on a device, beside 700 bytes"):
        capacity.require_frozen_fit(np.zeros(100, np.float32), placement)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refused", "remedy"),
    [("Indexed", None), ("Tally", "accumulate=2 or more"), ("Scored", "eval_batch_size")],
)
def test_a_compiler_that_refuses_a_program_leads_to_the_fallback_or_a_remedy(
    refused, remedy, tmp_path, monkeypatch
):
    """It refuses the steps on resident data, all steps, or the scores."""
    compile_it, refusals = jax.stages.Lowered.compile, []

    def compile_for_chip(lowered, *options):
        if refused in f"{lowered.in_tree} {lowered.out_tree}":
            refusals.append(refused)
            raise jax.errors.JaxRuntimeError(
                "RESOURCE_EXHAUSTED: Ran out of memory in memory space hbm."
            )
        return compile_it(lowered, *options)

    expected = None if remedy else train(tmp_path / "plain")
    monkeypatch.setattr(jax.stages.Lowered, "compile", compile_for_chip)
    if remedy is None:
        assert train(tmp_path / "run", steps_per_launch=4) == pytest.approx(expected)
        assert refusals
    else:
        with pytest.raises(ValueError, match=f"out of memory.*hbm.*{remedy}"):
            train(tmp_path / "run", steps_per_launch=4)


@pytest.mark.slow
def test_the_next_block_is_sent_while_a_launch_blocks_its_caller(tmp_path, monkeypatch):
    expected, sent = train(tmp_path / "plain"), [threading.Event() for _ in range(4)]
    send, take = Feed._send, Looped.take

    def noted(feed, steps, *rest):
        sent[steps.start // 2].set()
        return send(feed, steps, *rest)

    def blocking(steps, carry, block, limit):
        assert sent[min(block.steps.stop // 2, 3)].wait(60)
        return take(steps, carry, block, limit)

    monkeypatch.setattr(compiler, "_SHORT", compiler._SHORT._replace(max_steps=2))
    monkeypatch.setattr(Feed, "_send", noted)
    monkeypatch.setattr(Looped, "take", blocking)
    assert train(tmp_path / "run") == expected
