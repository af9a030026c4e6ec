"""Runs recorded from other projects' code (torchft, MaxText, PyTorch, SGP and more) replay to 1e-5."""

import importlib.util
from types import SimpleNamespace

import jax
import pytest

import gossip_jax as gj

TRACES = (
    "qgm_quasi_global_lr_drop",
    "choco_sign",
    "maxtext_diloco",
    "noloco",
    "qgm_quasi_global",
    "sgp",
    "sgp_overlap_is_dpsgd_awc",
    "sparseloco_dense",
    "torch_post_local_sgd",
    "torchft_diloco",
    "torchft_streaming",
)


@pytest.fixture(scope="module")
def replay(shared):
    """The script that comes with the traces, and uses only the public API."""
    spec = importlib.util.spec_from_file_location("replay", shared / "traces" / "peers" / "replay.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    protocol_of = module.protocol_of
    schedules = {
        "every": gj.schedules.static,
        "in_turn": gj.schedules.round_robin,
    }  # the recipes' names
    module.gj = SimpleNamespace(**{name: getattr(gj, name) for name in gj.__all__}, **schedules)

    def with_own_rate(recipe, local):
        """The script would replace NoLoCo's outer learning rate by the local one."""
        if "learning_rate" in recipe:
            local = {"learning_rate": recipe["learning_rate"]}
        return protocol_of(recipe, local)

    module.protocol_of = with_own_rate
    return module


@pytest.mark.parametrize("name", TRACES)
@pytest.mark.slow_but_one
def test_a_recorded_run_of_other_code_is_reproduced(name, replay, shared):
    (path,) = (shared / "traces" / "peers").rglob(f"{name}.npz")
    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
        difference, _ = replay.difference(path)
    assert difference <= 1e-5
