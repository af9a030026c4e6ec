"""The trainer, by `runner` and by the commands. Each case runs in a new process."""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import matplotlib

from experiments.bench import commands
from experiments.bench.interfaces import model
from experiments.bench.interfaces.ratios import Size, Timing
from experiments.bench.interfaces.with_runner import SETTINGS
from gossip_jax.runner.util.flag_names import flag

_ROWS = {"small": 1, "large": 3}  # of a table, each with two seeds
_OURS, _PLAIN, _RESULTS, _CALLS = (
    f"{__package__}.{name}" for name in ("with_runner", "plain", "plain_results", "calls")
)


def of_commands(size: Size, folder: Path) -> Iterator[Timing]:
    """Times whole commands, which write to `folder`. Raises OSError if one fails."""
    ours, plain, rows = folder / "ours", folder / "plain", _ROWS[size]
    train = ["train", "--task", f"{_OURS}:task", "--task-args", f"size={size}"]
    train += [f"{flag(name)}={value}" for name, value in SETTINGS.items()]
    settings = SETTINGS | {"task": f"{_OURS}:task", "task_args": [f"size={size}"]}
    lines = ["[settings]", *(f"{name} = {json.dumps(value)}" for name, value in settings.items())]
    lines += ["[rows]", *(f"row{row} = {{ p = {model.P / 2**row} }}" for row in range(rows))]
    (file := folder / "tiny.toml").write_text("\n".join(lines), encoding="utf-8")
    table = (
        ["table", file, "--seeds=2", "--out", ours / "table"],
        [_PLAIN, "table", size, rows, plain / "table"],
    )
    cases = {
        "train, first start": ([*train, "--out", ours / "1"], [_PLAIN, "train", size, plain / "1"]),
        "train, later start": ([*train, "--out", ours / "2"], [_PLAIN, "train", size, plain / "2"]),
        "export": (["export", ours / "2"], [_RESULTS, "export", plain / "2"]),
        "table": table,
        "finished table": table,
        "report": (["report", "--results", ours / "table"], [_RESULTS, "report", plain / "table"]),
    }
    for name, (command, script) in cases.items():
        # A table has its own cache, since that of `train` would serve only the plain table.
        caches = folder / "table" if command[0] == "table" else folder
        both = _run(caches, "gossip_jax", *command), _run(caches, *script)
        yield Timing("commands", name, size, *(one.seconds for one in both))


def of_runner(size: Size, folder: Path) -> Iterator[Timing]:
    """Times the calls of a session, with a filled compilation cache. Raises OSError if one fails."""
    seconds = []
    for module in (_OURS, _PLAIN):
        if not (folder / "cache" / module).exists():
            _run(folder, _CALLS, module, size, folder / "warm-up" / module)
        output = _run(folder, _CALLS, module, size, folder / module).output
        seconds.append(json.loads(output.splitlines()[-1]))
    ours, plain = seconds
    for name in ours:
        yield Timing("runner", name, size, ours[name], plain[name])


def _run(folder: Path, *arguments: object) -> commands.Finished:
    """Runs `python -m ARGUMENTS`, with a compilation cache in `folder`."""
    cache = folder / "cache" / (_PLAIN if _PLAIN in arguments else _OURS)
    cache.mkdir(parents=True, exist_ok=True)
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": str(model.WORKERS), "XDG_CACHE_HOME": str(cache)}
    environment["MPLCONFIGDIR"] = matplotlib.get_cachedir()  # its list of fonts is made only once
    environment.pop("JAX_COMPILATION_CACHE_DIR", None)
    if _PLAIN in arguments:
        environment["JAX_COMPILATION_CACHE_DIR"] = str(cache)
        environment["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    return commands.run([sys.executable, "-m", *map(str, arguments)], environment)
