"""Rounds are independent of JAX's settings; settings that affect results are stored and compared."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._training import training
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.trainer.progress.results import Result
from gossip_jax.runner.util import numerics
from tests.library.test_peer_schedules import GOLDEN_PAIRING, GOLDEN_UNIFORM, GOLDEN_WEIGHTED, WEIGHTS
from tests.support.fabricated import accuracy_of
from tests.support.table_text import parse_table

FLAGS = ["--width", "8", "--epochs", "2", "--p", "0.5", "--backend", "vmap"]
SCHEDULES = {
    "uniform": (gj.uniform_peers(4, 0.5), GOLDEN_UNIFORM),
    "weighted": (gj.uniform_peers(4, 0.5, weights=WEIGHTS), GOLDEN_WEIGHTED),
    "pairing": (gj.pairing(5, 0.5), GOLDEN_PAIRING),
}
UNUSUAL = {
    "jax_enable_x64": True,
    "jax_threefry_partitionable": False,
    "jax_default_matmul_precision": "highest",
}


@contextlib.contextmanager
def setting(name: str, value: Any) -> Iterator[None]:
    before = getattr(jax.config, name)
    jax.config.update(name, value)
    try:
        yield
    finally:
        jax.config.update(name, before)


@pytest.fixture(params=SCHEDULES)
def schedule_case(request) -> tuple[gj.CommunicationSchedule, Any]:
    return SCHEDULES[request.param]


def drawn(draw: gj.CommunicationSchedule) -> list[list[int]]:
    return np.asarray(training.draw_rounds(draw, gj.keys.run_key(0), 1, 4).peer).tolist()


@pytest.mark.slow
def test_rounds_are_independent_of_jax_settings(schedule_case):
    """Drawn one by one, jitted, and for a whole epoch, as a run does it."""
    draw, want = schedule_case
    of_run = drawn(draw)
    of_nothing_here = {
        "jax_random_seed_offset": 7,
        "jax_default_prng_impl": "rbg",
        "jax_enable_custom_prng": True,
        "jax_high_dynamic_range_gumbel": True,
    }
    with contextlib.ExitStack() as changed:
        for name, value in (UNUSUAL | of_nothing_here).items():
            changed.enter_context(setting(name, value))
        key = gj.keys.run_key(0)
        assert drawn(draw) == of_run
        for step in range(1, 5):
            assert np.asarray(draw(key, step).peer).tolist() == want[step - 1]
            assert np.asarray(jax.jit(draw)(key, step).peer).tolist() == want[step - 1]


@pytest.mark.parametrize("kind", ["rbg", "unsafe_rbg"])
@pytest.mark.slow
def test_batched_and_single_draws_give_the_same_rounds_for_any_key_type(kind):
    key, steps = jax.random.key(1, impl=kind), np.arange(1, 9, dtype=np.int32)
    for draw in (gj.uniform_peers(4, 0.5), gj.schedules.random_turn(gj.graphs.ring(4), 0.5)):
        together = jax.tree.leaves(jax.vmap(draw, in_axes=(None, 0))(key, steps))
        alone = [jax.tree.leaves(draw(key, step)) for step in steps]
        for rounds, *each in zip(together, *alone, strict=True):
            np.testing.assert_array_equal(rounds, each)


@pytest.mark.parametrize("seed", [0, 1, 2**31, 2**32 - 1])
def test_the_run_key_equals_the_default_jax_key(seed):
    ours, theirs = gj.keys.run_key(seed), jax.random.key(seed, impl="threefry2x32")
    assert jax.random.key_data(ours).tolist() == jax.random.key_data(theirs).tolist()
    with setting("jax_random_seed_offset", 7), setting("jax_enable_x64", True):
        assert jax.random.key_data(gj.keys.run_key(seed)).tolist() == [0, seed]
    of_all = jax.vmap(gj.keys.run_key)(jnp.array([seed, 3], jnp.uint32))
    assert jax.random.key_data(of_all).tolist() == [[0, seed], [0, 3]]


@pytest.mark.slow
def test_rounds_are_independent_of_environment_variables():
    program = (
        "import gossip_jax as gj, jax, numpy as np; from gossip_jax import training\n"
        "draw = gj.uniform_peers(4, 0.5)\n"
        "print(np.asarray(training.draw_rounds(draw, gj.keys.run_key(0), 1, 4).peer).tolist())"
    )
    environment = os.environ | {
        "JAX_THREEFRY_PARTITIONABLE": "0",
        "JAX_ENABLE_X64": "1",
        "JAX_RANDOM_SEED_OFFSET": "7",
        "JAX_DEFAULT_PRNG_IMPL": "rbg",
    }
    command = [sys.executable, "-c", program]
    root = Path(__file__).parents[3]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, check=True)
    assert json.loads(done.stdout) == drawn(gj.uniform_peers(4, 0.5))


@pytest.mark.parametrize(("name", "value"), UNUSUAL.items())
@pytest.mark.slow
def test_a_run_does_not_resume_under_another_jax_setting(name, value, trained, train_cli, tmp_path):
    trained(tmp_path / "run", *FLAGS)
    config = tmp_path / "run" / "config.json"
    before = config.read_bytes()
    with setting(name, value), jax.numpy_dtype_promotion("standard"):  # as users have it
        code, _, message = train_cli("--resume", "run", "--epochs", "3")
    assert code == 2
    assert f"{name} is {value}, but was {numerics.STANDARD[name]} in the checkpoint " in message
    assert name.upper() in message
    assert config.read_bytes() == before
    assert train_cli("--resume", "run", "--epochs", "3")[0] == 0


@pytest.mark.slow
def test_a_checkpoint_made_under_another_setting_of_jax_is_refused_by_name(shallow_mlp, train_cli):
    with setting("jax_threefry_partitionable", False):
        assert train_cli(*FLAGS, "--out", "run")[0] == 0
    code, _, message = train_cli("--resume", "run", "--epochs", "3")
    assert code == 2
    assert "jax_threefry_partitionable is True, but was False in the checkpoint " in message


def test_a_record_made_under_another_setting_of_jax_is_refused_by_name(tmp_path):
    text = 'title = "T"\ngroup = "t"\n[settings]\nwidth = 8\nepochs = 1\n[rows]\nA = {}\n'
    table = parse_table("t", text)
    (planned,) = SweepOptions(backend="vmap").runs(table, table.rows, [0])
    settings = planned.config.settings()
    path = planned.record_path(tmp_path)
    written = records.Record(
        settings,
        Result(
            accuracy_of([0.5], 0.5),
            0,
            0,
            0,
            0,
            1,
            1,
        ),
        (),
        [],
    )
    records.write(path, written)
    assert planned.record(tmp_path) == written, "records of older runs stay readable"
    with (
        setting("jax_enable_x64", True),
        pytest.raises(ValueError, match="jax_enable_x64 'not set' there, True here"),
    ):
        planned.record(tmp_path)
