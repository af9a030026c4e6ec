"""The process belongs to the caller of the trainer's Python functions."""

import collections
import dataclasses
import gc
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner.run import resume
from gossip_jax.runner.util import cli, flag_names
from tests.support.regression import TASK, configured

pytestmark = pytest.mark.frees_memory
slow = pytest.mark.slow


def train(tmp_path, task=TASK, callback=None, **settings):
    config = configured(**{"out": tmp_path / "run"} | settings)
    return runner.train(task, config, quiet=True, callback=callback)


def clicks(count, number=signal.SIGINT):
    def click(metrics):
        for _ in range(count * (metrics.epoch == 1)):
            signal.raise_signal(number)  # which runs the handler before it returns

    return click


@slow
@pytest.mark.parametrize(
    ("count", "epochs", "message"),
    [(2, 9, "stopped at once"), (1, 9, r"interrupted; resume with: train\("), (1, 1, "after the last")],
)
def test_an_interrupt_always_raises_and_never_exits(count, epochs, message, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "_exit", pytest.fail)
    with pytest.raises(KeyboardInterrupt, match=message):
        train(tmp_path, callback=clicks(count), epochs=epochs)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert len(train(tmp_path, epochs=epochs, if_exists="resume").record.metrics) == epochs


@slow
def test_the_callers_own_handler_gets_its_signal_once_the_run_is_saved(tmp_path):
    saved = []
    old = signal.signal(signal.SIGUSR1, lambda *_: saved.extend(tmp_path.glob("run/checkpoints/*")))
    try:
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path, callback=clicks(1, signal.SIGUSR1), epochs=9)
    finally:
        signal.signal(signal.SIGUSR1, old)
    assert saved


def held():
    """Counts the arrays on the devices by their shapes, and the programs by their names."""
    programs = jax.devices()[0].client.live_executables()
    shapes = [one.shape for one in jax.live_arrays()]
    return collections.Counter([*shapes, *(one.hlo_modules()[0].name for one in programs)])


def wide(size):
    return dataclasses.replace(TASK, init=lambda key: TASK.init(key) | {"unused": jnp.zeros(size)})


@slow
@pytest.mark.parametrize("settings", [{"backend": "pmap"}, {"steps_per_launch": 4}])
def test_finished_and_failed_runs_leave_no_arrays_and_no_programs(settings, tmp_path):
    double = jax.jit(lambda x: 2 * x)
    double(1)
    train(tmp_path / "first", wide(10_000), **settings)
    before = held()
    gc.disable()
    try:
        train(tmp_path / "second", wide(10_000), p=0.3, seed=1, **settings)
        with pytest.raises(ZeroDivisionError) as kept:  # as a notebook keeps the last error
            train(tmp_path / "third", wide(10_000), callback=lambda _: 1 / 0, **settings)
        with pytest.raises(KeyboardInterrupt) as also_kept:
            train(tmp_path / "fourth", wide(10_000), callback=clicks(1), epochs=9, **settings)
        left = held() - before
        del left["jit__fun"]  # `jax.pmap` keeps the program of each function that it has seen
        assert not left, (kept, also_kept)
    finally:
        gc.enable()
    assert double._cache_size() == 1


def test_default_folders_differ_within_one_second(monkeypatch):
    monkeypatch.setattr(time, "strftime", lambda format: "now")
    with ThreadPoolExecutor(4) as pool:
        assert len({*pool.map(cli.new_path, ["run"] * 20)}) == 20


def test_settings_take_the_values_of_a_cell(tmp_path):
    config = runner.Config(
        p=jnp.array([0.25, 0.5])[1],
        epochs=np.array(3),
        halve_after=np.arange(1, 3),
        pace=[jnp.int32(1)] * 4,
        tenth_after=range(1, 2),
        optimizer_args={"b1": jnp.float32(0.5)},
        dataset=tmp_path,
        out="~/run",
    )
    expected = {"p": 0.5, "epochs": 3, "halve_after": (1, 2), "pace": (1,) * 4, "tenth_after": (1,)}
    expected |= {"optimizer_args": ("b1=0.5",), "dataset": str(tmp_path), "out": Path.home() / "run"}
    assert repr(config.select(expected)) == repr(expected)


@slow
@pytest.mark.filterwarnings("ignore:.*are left out")
def test_auto_workers_are_counted_in_this_process(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "local_device_count", lambda: 3)
    config = runner.Config(dataset="quadratic", workers="auto", epochs=1, out=tmp_path, backend="vmap")
    for _ in range(2):
        settings = runner.train(config=config.replace(if_exists="resume"), quiet=True).record.settings
        assert (settings["workers"], settings["batch_size"]) == (3, 129)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"momentum": "0.1"}, "`momentum` must be a number"),
        ({"p": jnp.array([0.1, 0.2])}, "`p` must be a number"),
        ({"halve_after": 3}, "`halve_after` must be a list"),
        ({"seed": None}, "`seed` must be a whole number"),
        ({"optimizer": optax.adam(0.1)}, r"Task\(optimizer="),
        ({"learning_rate": optax.constant_schedule(0.1)}, r"Task\(schedule="),
        ({"if_exists": "replace"}, "`if_exists` must be one of fail, resume"),
        ({"batch_size": 9}, "`batch_size` counts .* `workers`"),
        ({"graph": "torus"}, "`graph` has no effect without peers='graph'"),
        ({"batch_size": 400}, "batch_size=400 takes"),
    ],
)
def test_errors_name_pythons_arguments(settings, message, tmp_path):
    with pytest.raises(ValueError, match=message) as raised:
        train(tmp_path, **settings)
    assert not re.search(r"--\w", str(raised.value))


def test_a_thread_that_a_call_starts_names_pythons_arguments():
    with flag_names.in_python(), ThreadPoolExecutor(1) as pool:
        assert pool.submit(flag_names.flag, "out", Path("a")).result() == "out='a'"
    assert flag_names.flag("out", Path("a")) == "--out a"


def test_a_users_value_that_looks_like_a_flag_is_shown_as_it_is(tmp_path):
    with pytest.raises(ValueError, match=r"got a --seed 3$"):
        train(tmp_path, if_exists="a --seed 3")


def test_the_hint_for_resuming_is_a_command_or_a_call():
    config, changed = runner.Config(graph=[(0, 1)]), {"on_nan": "isolate", "abandon": ("a", "b")}
    assert resume.hint(Path("my run"), config, "--trust-network", **changed) == (
        "resume with: gossip-jax train --resume 'my run' --on-nan isolate --abandon a b --trust-network"
    )
    with flag_names.in_python():
        assert resume.hint(Path("my run"), config, **changed) == (
            "resume with: train(config=Config(resume='my run', on_nan='isolate', abandon=('a', 'b'), "
            "graph=...))"
        )


@slow
def test_printed_advice_names_pythons_arguments_and_a_users_error_is_unchanged(tmp_path, capsys):
    def refuse(metrics):
        raise ValueError("my script needs --epochs")

    with pytest.raises(ValueError, match="my script needs --epochs"):
        runner.train(TASK, configured(out=tmp_path, protocol="local_sgd", period=99), callback=refuse)
    assert "warning: period=99 exceeds" in capsys.readouterr().out
