"""The command of `make thesis` meets a bad server, a bad GPU, a user's files and Ctrl-C at once."""

import os
import signal
import sys
import threading

import pytest

from experiments import reproduce
from experiments import tables as named_tables
from gossip_jax.runner.report import static_charts
from gossip_jax.runner.sweep import options, sweep
from gossip_jax.runner.sweep.devices import Devices
from gossip_jax.runner.tasks.images import models, published
from tests.cli.test_shared_table import all_figures, before
from tests.support.commands import PATIENCE
from tests.support.mirror import publish, serving
from tests.support.shallow import ShallowMLP

TABLE = """
[settings]
dataset = "{}"
workers = 2
width = 8
epochs = 1
batch_size = 4
validation_examples = 4
[rows]
A = {{ protocol = "no_communication" }}
"""


def thesis(folder, out, *flags):
    """Two GPUs are imitated. A job that has GPU 1 fails in every run."""

    def visible():
        return os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")

    def fail(*_):
        if "1" in visible() and "--jobs" in flags:
            raise MemoryError("GPU 1 is full")

    os.setpgid(0, 0)
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    publish(folder / "mirror")
    before(sweep.Run, "of_table", fail)
    Devices.of_jax, options.make_cpu_devices = lambda: Devices("gpu", len(visible())), lambda _: None
    named_tables.DIRECTORY, models.MLP = folder, ShallowMLP
    published._TIMEOUT, static_charts.write_png = PATIENCE, lambda *_: None
    sys.argv = ["thesis", "--minutes", "60", "--tables", "mnist", "cifar10", "--seeds", "3", *flags]
    sys.argv += ["--out", str(folder / out)]
    reproduce.main()


@pytest.mark.slow
def test_the_same_command_then_gives_the_records_of_an_undisturbed_one(fork, tmp_path, monkeypatch):
    may_send_cifar10 = threading.Event()

    def answer(to, content):
        if "cifar10" in to.path:
            may_send_cifar10.wait(PATIENCE)
        is_first = to.server.requested.count(to.path) == 1
        to.send(content, most=len(content) * 6 // 10 if is_first else None)

    for name in ("mnist", "cifar10"):
        (tmp_path / f"{name}.toml").write_text(TABLE.format(name))
    own = {"out/mnist.md": "my notes", "out/figures/mine.png": "my plot", "data/mnist/notes": "mine"}
    for name, text in own.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    flags = ["--jobs", "2", "--report", "--download", "--data-dir", str(tmp_path / "data")]
    with serving(tmp_path / "mirror", monkeypatch) as mirror:
        mirror.answer = answer
        calm = fork(thesis, tmp_path, "calm", "--data-dir", str(mirror.root))
        first = fork(thesis, tmp_path, "out", *flags)
        try:
            first.expect(r"(?s)(mnist A seed \d, took.*){3}")
            os.killpg(first.pid, signal.SIGINT)
            assert first.wait() == 130, first.output
        finally:
            may_send_cifar10.set()
        second = fork(thesis, tmp_path, "out", *flags)
        assert (second.wait(), calm.wait()) == (0, 0), second.output + calm.output
    assert len(all_figures(tmp_path / "out")) == 6
    assert all_figures(tmp_path / "out") == all_figures(tmp_path / "calm")
    own["out/mnist.md.set-aside"] = own.pop("out/mnist.md")
    assert {name: (tmp_path / name).read_text() for name in own} == own
    assert (tmp_path / "out" / "mnist.md").read_text().startswith("# mnist")
