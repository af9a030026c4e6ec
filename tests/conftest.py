"""Sets up JAX for the tests (eight CPU devices, strict promotion, fast compilation), and shared
fixtures.
"""

import atexit
import collections
import faulthandler
import functools
import gc
import hashlib
import itertools
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support import program_cache
from tests.support.hlo import AS_IN_USE, NOT_OPTIMIZED

# The Hugging Face client's sockets overflow at a timeout of 25 days, which may stand for "none".
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > 86_400:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "86400"
os.environ["XLA_FLAGS"] = " ".join(
    [
        # A deadlocked collective aborts the process after a minute.
        "--xla_cpu_collective_call_terminate_timeout_seconds=60",
        # Compiling a small program in parts costs more than it gains while all cores run tests.
        "--xla_cpu_parallel_codegen_split_count=1",
        NOT_OPTIMIZED,
        os.environ.get("XLA_FLAGS", ""),  # comes last, and wins
    ]
)
# The threads of NumPy and PyTorch spin while all cores run tests.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OMP_NUM_THREADS", "1")
# Programs are lowered faster without the source line of each operation.
os.environ.setdefault("JAX_TRACEBACK_IN_LOCATIONS_LIMIT", "0")
# The processes that start from here, xdist's workers among them, keep their heaps in huge pages.
# Tracing is then about a tenth faster in a virtual machine.
os.environ.setdefault("PYTHONMALLOC", "malloc")
os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
if "PYTEST_XDIST_WORKER" not in os.environ:
    program_cache.use()  # before the user's cache is hidden
    os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(prefix="gossip_jax-tests-")
    os.environ["XDG_STATE_HOME"] = os.path.join(os.environ["XDG_CACHE_HOME"], "state")
    atexit.register(shutil.rmtree, os.environ["XDG_CACHE_HOME"], ignore_errors=True)

import jax
import numpy as np
import pytest
from jaxlib import _jax

from gossip_jax.runner.util import xla

jax.config.update("jax_num_cpu_devices", 8)
# Recording the call stack of each traced operation is slow, and no test reads it.
_jax.set_tracebacks_enabled(False)
# Mixing float32 and bfloat16 must raise, not widen a parameter.
jax.config.update("jax_numpy_dtype_promotion", "strict")
# Accidental rank promotion must raise, too.
jax.config.update("jax_numpy_rank_promotion", "raise")
# Syncing is slow, so only test_file_systems.py looks at it.
os.fsync = lambda fd: None
# Tracing allocates many objects, and at the default threshold the collector takes 7% of the time.
gc.set_threshold(500_000)

# These have no tests. The first computes on import, and the second needs Ray.
collect_ignore = ["support/users_file.py", "asynchronous/ray_scenario.py"]

_CRASHES = Path(os.environ["XDG_CACHE_HOME"], "crashes")  # another session may run in this checkout


def pytest_sessionstart(session: pytest.Session) -> None:
    """Makes a crashing process write the stacks of its threads to a file."""
    if worker := getattr(session.config, "workerinput", None):  # of pytest-xdist
        _CRASHES.mkdir(exist_ok=True)
        faulthandler.enable(os.open(_CRASHES / worker["workerid"], os.O_WRONLY | os.O_CREAT))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With `--durations`, prints the slowest files. Prints those stacks last, to be found easily."""
    if count := terminalreporter.config.option.durations:
        seconds = collections.Counter()
        for report in itertools.chain(*terminalreporter.stats.values()):
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
        terminalreporter.section("slowest files")
        for file, total in seconds.most_common(count):
            terminalreporter.line(f"{total:6.1f}s {file}")
    for note in sorted(_CRASHES.glob("*")):
        if where := note.read_text().partition("\nExtension modules")[0]:
            terminalreporter.section(f"{note.name} crashed")
            terminalreporter.line("\n".join(where.splitlines()[:30]))


_LONGEST = (
    "test_distributed_runs.py",
    "test_site.py",
    "test_types.py",
    "test_distributions.py",
)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks all cases but the first of a `slow_but_one` test as slow."""
    begun = set()
    for item in items:
        if item.get_closest_marker("slow_but_one") and not item.get_closest_marker("slow"):
            test = item.nodeid.partition("[")[0]
            if test in begun:
                item.add_marker("slow")
            begun.add(test)
    # The longest files first, so that no core waits for one at the end.
    items.sort(key=lambda item: item.path.name not in _LONGEST)


def pytest_collection_finish() -> None:
    """Keeps the garbage collector from scanning the modules and test cases again."""
    gc.freeze()


def pytest_runtest_logfinish() -> None:
    """Keeps the garbage collector from scanning again what a test has left in JAX's caches."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def fork(tmp_path_factory) -> Iterator[Callable[..., Any]]:
    """`fork(function, *arguments)` starts a process, and returns a `Forked`."""
    from tests.support.forked import forking  # not before the environment has been set up above

    with forking(tmp_path_factory.mktemp("logs")) as fork:
        yield fork


@pytest.fixture
def rng() -> np.random.Generator:
    return np.random.default_rng(0)


@pytest.fixture(scope="session")
def shared() -> Path:
    """Material that is not in the repository, in a folder beside the checkout."""
    path = Path(__file__).resolve().parents[2] / "shared"
    if not path.is_dir():
        pytest.skip(f"needs the folder of shared material, {path}")
    return path


@pytest.fixture(scope="session")
def mnist(shared) -> Any:
    """MNIST as tensorflow-datasets has prepared it, which takes long to decode."""
    from gossip_jax.runner.tasks.images import datasets
    from gossip_jax.runner.util import cache

    cache.use()  # so that the tests that train on it do not decode it again
    return datasets.load("mnist", shared / "data" / "tfds")


@pytest.fixture
def small_disk(tmp_path) -> Iterator[Path]:
    """A file system of 4 MB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=4m", "none", str(disk)]
    try:
        subprocess.run(command, check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("needs the right to mount a file system")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


@pytest.fixture
def saved_at_every_epoch(monkeypatch) -> None:
    """Saves a checkpoint every epoch by default; going by time, short runs would have few."""
    from gossip_jax.runner.storage.saver import Saver

    is_due = Saver._is_due
    monkeypatch.setattr(
        Saver,
        "_is_due",
        lambda self, *at: self._settings.checkpoint_every is None or is_due(self, *at),
    )


_PROGRAMS: dict[bytes, Any] = {}
_MAPS = Path("/proc/self/maps")
_MOST_MAPS = 20_000


@pytest.fixture(scope="module", autouse=True)
def few_programs() -> Iterator[None]:
    """Drops compiled programs before they exhaust Linux's 65,530 memory mappings, which crashes XLA."""
    yield
    if _MAPS.exists() and _MAPS.read_bytes().count(b"\n") > _MOST_MAPS:
        _PROGRAMS.clear()
        jax.clear_caches()
        gc.unfreeze()  # the programs of earlier tests are frozen
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _signal_handlers_restored() -> Iterator[None]:
    """A command that a test calls may install handlers for good, since it owns its process."""
    handlers = {
        number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    }
    yield
    for number, handler in handlers.items():
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _programs_kept(request, monkeypatch) -> None:
    """Keeps the programs that a Python call would free, since later tests would compile them again."""
    monkeypatch.setattr("gossip_jax.runner.util.retracing.CALLS_BETWEEN_CLEARING", 2**62)
    if not request.node.get_closest_marker("frees_memory"):
        monkeypatch.setattr("gossip_jax.runner.run.caller.free_memory", lambda: None)
        # Both walk the heap, which is far larger here than in a user's process.
        monkeypatch.setattr("gossip_jax.runner.util.memory.trim", lambda: None)
        monkeypatch.setattr(gc, "get_freeze_count", lambda: sys.maxsize)


@pytest.fixture(autouse=True)
def _nothing_of_earlier_tests() -> Iterator[None]:
    """A test may patch the trainer's own code, which no key of a kept program covers."""
    from gossip_jax.runner.trainer.tracing import traces

    traces._results.cache_clear()
    yield
    traces._results.cache_clear()  # before they are frozen


@pytest.fixture(scope="module")
def compiled_once() -> Iterator[None]:
    """Lets runs with equal data and settings share their programs across tests."""
    from gossip_jax.runner.tasks.images import models
    from gossip_jax.runner.trainer import setup
    from gossip_jax.runner.util import numerics  # not before JAX has been set up above

    make = setup.Programs

    def programs(dataset: Any, processes: Any = None) -> Any:
        known = hashlib.sha256(pickle.dumps((dataset, models.MLP, numerics.here()))).digest()
        found = _PROGRAMS.setdefault(known, make(dataset))
        found._dataset = dataset
        found._batches.clear()  # those of an earlier test live until the next collection
        return found

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(setup, "Programs", programs)
        yield


@pytest.fixture
def shallow_mlp(monkeypatch) -> None:
    """Replaces the thesis's MLP by one that compiles faster."""
    from gossip_jax.runner.tasks.images import models
    from tests.support.shallow import ShallowMLP

    monkeypatch.setattr(models, "MLP", ShallowMLP)


@pytest.fixture
def optimised(monkeypatch) -> None:
    """Compiles with the usual optimisations, for tests that train longer than they compile."""

    options = xla.compiler_options
    monkeypatch.setattr(xla, "compiler_options", lambda placement: options(placement) | AS_IN_USE)


@pytest.fixture
def called(monkeypatch, capsys) -> Callable[..., tuple[int, str, str]]:
    """Calls a command's `main` in this process; returns (exit code, stdout, stderr)."""
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "8")  # as conftest.py has made them

    def call(main: Callable[[], Any], *arguments: Any) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["command", *map(str, arguments)])
        try:
            code = main() or 0
        except SystemExit as exit:
            code = exit.code if isinstance(exit.code, int) else 1
        return code, *capsys.readouterr()

    return call


@pytest.fixture
def train_cli(compiled_once, called, monkeypatch, tmp_path):
    """Runs `gossip-jax train` in this process, in an empty folder. Returns what `called` does."""
    from gossip_jax.cli import train

    monkeypatch.chdir(tmp_path)
    return functools.partial(called, train.main)


_RUNS: dict[tuple[Any, ...], Path] = {}


@pytest.fixture
def trained(train_cli, tmp_path_factory) -> Callable[..., Path]:
    """Puts a finished run into a new directory: each is trained once, and then copied."""
    from gossip_jax.runner.tasks.images import models

    def copy(out: Path, *flags: str) -> Path:
        if (key := (models.MLP, *flags)) not in _RUNS:
            run = tmp_path_factory.mktemp("trained") / "run"
            code, _, message = train_cli(*flags, "--out", str(run))
            assert code == 0, message
            _RUNS[key] = run
        return shutil.copytree(_RUNS[key], out)

    return copy
