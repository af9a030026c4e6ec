"""A user's own protocol, graph, schedule and so on: FILE.py:NAME, MODULE:NAME, or an object."""

import functools
import re
from collections.abc import Callable, Mapping, Set
from pathlib import Path
from types import FunctionType
from typing import Any, Self

import gossip_jax as gj
from gossip_jax._base.signatures import parameters_of
from gossip_jax.compression import Compressor
from gossip_jax.runner.tasks.user import loading
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag

RATES = ("p", "alpha")
"""The settings that are a number, or else a schedule: its spelling, or a user's function."""
SETTINGS = ("protocol", "compressor", "graph", "peers", "controller", *RATES)
SIZES = ("fraction", "bits")
"""The settings that the function of a compressor may name."""
_PYTHON = "<python>:"


class Given(str):
    """The value of a setting that was passed as an object. Only its text is stored."""

    value: object

    @classmethod
    def of(cls, setting: str, value: object) -> Self:
        """Names an object after itself if it has a name, or else after its setting."""
        name = str(getattr(value, "__name__", None) or getattr(value, "name", None) or setting)
        return cls.named(_PYTHON + (re.sub(r"\W+", "_", name).strip("_") or setting), value)

    @classmethod
    def named(cls, text: str, value: object) -> Self:
        """Returns an object with this text."""
        given = cls(text)
        given.value = value
        return given


def is_own(value: object) -> bool:
    """Returns whether the value of one of `SETTINGS` names a user's code."""
    return isinstance(value, str) and ":" in value


def is_from_python(value: object) -> bool:
    """Returns whether the value of one of `SETTINGS` is a `Given`, or the stored text of one."""
    return isinstance(value, str) and value.startswith(_PYTHON)


def find(setting: str, reference: str, directory: Path | None, kind: type) -> object:
    """Like `loading.find`, also for a `Given`."""
    if isinstance(reference, Given):
        return reference.value
    if is_from_python(reference):
        raise ValueError(
            f"the {setting} of this run was passed from Python, so pass it again there: "
            f"train(task, Config(resume=..., {setting}=...))"
        )
    return loading.find(flag(setting), reference, directory, kind)


def function(setting: str, reference: str, directory: Path | None) -> Callable[..., Any]:
    """Like `find`, for a setting that takes a function."""
    if not callable(found := find(setting, reference, directory, FunctionType)):
        raise ValueError(f"{flag(setting, reference)} must be a function; got {type(found).__name__}")
    return found


def defaults_of(function: Callable[..., object]) -> dict[str, object]:
    """Returns the defaults of a function's arguments."""
    declared = parameters_of(function).values()
    return {one.name: one.default for one in declared if one.default is not one.empty}


def compressor_call(
    reference: str, directory: Path | None, given: Mapping[str, object], ours: Mapping[str, object]
) -> tuple[Callable[..., object], dict[str, object]]:
    """Returns the function that makes a compressor, and its arguments.

    It gets the `given` settings that it names, and `ours` only where it has no default of its own.
    """
    found = find("compressor", reference, directory, Compressor)
    function = found if callable(found) else lambda: found
    names = parameters_of(function)
    own = defaults_of(function)
    offered = {name: one for name, one in ours.items() if name not in own} | dict(given)
    return function, {name: one for name, one in offered.items() if name in names}


def compressor(
    reference: str, directory: Path | None, given: Mapping[str, object], ours: Mapping[str, object]
) -> Compressor:
    """Returns the compressor of `compressor_call`, or raises ValueError."""
    function, arguments = compressor_call(reference, directory, given, ours)
    with loading.user_code(flag("compressor", reference)):
        found = function(**arguments)
    if not isinstance(found, Compressor):
        raise ValueError(
            f"{flag('compressor', reference)} must be a gossip_jax.compression.Compressor, or a "
            f"function that returns one; got {type(found).__name__}"
        )
    anew = retracing.anew()
    return Compressor(
        found.name, anew(found.encode), anew(found.decode), found.mask and anew(found.mask)
    )


def graph(reference: str, directory: Path | None, num_workers: int) -> gj.Graph:
    """Returns the graph of a run, or raises ValueError."""
    found = find("graph", reference, directory, gj.Graph)
    with loading.user_code(what := flag("graph", reference)):
        found = _called(found, num_workers) if callable(found) and not isinstance(found, Set) else found
    if isinstance(found, list | tuple | Set) or hasattr(found, "edges") or getattr(found, "ndim", 0):
        with prefixed(what):
            found = gj.graphs.from_edges(len(getattr(found, "nodes", range(num_workers))), found)
    if not isinstance(found, gj.Graph):
        raise ValueError(
            f"{what} must be a gossip_jax.Graph, a networkx graph, a list of edges, a mixing matrix, "
            f"or a function of the number of workers that returns one; got {type(found).__name__}"
        )
    if found.num_workers != num_workers:
        raise ValueError(f"{what} has {found.num_workers} workers; got {flag('workers', num_workers)}")
    return found


def forget_graphs() -> None:
    """Has the functions of graphs be called again. Call it between runs."""
    _called.cache_clear()


@functools.cache  # a random graph stays the same within a run
def _called(function: Callable[[int], object], num_workers: int) -> object:
    return function(num_workers)
