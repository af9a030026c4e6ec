"""Loads a user's protocol, graph, schedule and so on, from FILE.py:NAME, MODULE:NAME, or an object."""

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
"""The settings that are a number or a schedule. A schedule is a text, or a user's function."""
SETTINGS = ("protocol", "compressor", "graph", "peers", "controller", *RATES)
"""The settings that may name a user's code."""
SIZES = ("fraction", "bits")
"""The settings that a user's compressor factory gets if it has arguments of these names."""
_PYTHON = "<python>:"  # the prefix of a `Given`'s text


class Given(str):
    """The value of a setting that was passed from Python as an object.

    The string is a name for the object, and only that name is stored. `value` holds the object.
    """

    value: object

    @classmethod
    def of(cls, setting: str, value: object) -> Self:
        """Wraps an object. The text is made from the object's name, or else from the setting's."""
        name = str(getattr(value, "__name__", None) or getattr(value, "name", None) or setting)
        identifier = re.sub(r"\W+", "_", name).strip("_") or setting
        return cls.named(_PYTHON + identifier, value)

    @classmethod
    def named(cls, text: str, value: object) -> Self:
        """Wraps an object under this text."""
        given = cls(text)
        given.value = value
        return given


def names_user_code(value: object) -> bool:
    """Returns whether the value of one of `SETTINGS` names a user's code."""
    return isinstance(value, str) and ":" in value


def is_from_python(value: object) -> bool:
    """Returns whether the value of one of `SETTINGS` is a `Given`, or the stored text of one."""
    return isinstance(value, str) and value.startswith(_PYTHON)


def find(setting: str, reference: str, directory: Path | None, kind: type) -> object:
    """Imports and returns the object that a setting names, or returns the one that a `Given` holds.

    The object's type is not checked. If the name is unknown, the error suggests the module's instances
    of `kind`.
    """
    if isinstance(reference, Given):
        return reference.value
    if is_from_python(reference):
        raise ValueError(
            f"the {setting} of this run was passed from Python, so pass it again there: "
            f"train(task, Config(resume=..., {setting}=...))"
        )
    return loading.find(flag(setting), reference, directory, kind)


def function(setting: str, reference: str, directory: Path | None) -> Callable[..., Any]:
    """Returns the function that a setting names. Raises ValueError if it names something else."""
    target = find(setting, reference, directory, FunctionType)
    if not callable(target):
        raise ValueError(f"{flag(setting, reference)} must be a function; got {type(target).__name__}")
    return target


def defaults_of(function: Callable[..., object]) -> dict[str, object]:
    """Returns the defaults of a function's arguments."""
    return {
        name: parameter.default
        for name, parameter in parameters_of(function).items()
        if parameter.default is not parameter.empty
    }


def compressor_call(
    reference: str, directory: Path | None, given: Mapping[str, object], ours: Mapping[str, object]
) -> tuple[Callable[..., object], dict[str, object]]:
    """Returns the factory of a user's compressor, and the arguments with which to call it.

    Args:
      reference: the value of `--compressor`. It names a `Compressor`, or a function that returns one.
      directory: where the user's code is looked up.
      given: the `SIZES` that the user has set. The factory gets those that it names.
      ours: the protocol's defaults of the `SIZES`, for arguments of the factory that have no default.
    """
    target = find("compressor", reference, directory, Compressor)
    factory = target if callable(target) else lambda: target
    parameters = parameters_of(factory)
    factory_defaults = defaults_of(factory)
    offered = {name: value for name, value in ours.items() if name not in factory_defaults}
    offered.update(given)
    return factory, {name: value for name, value in offered.items() if name in parameters}


def compressor(
    reference: str, directory: Path | None, given: Mapping[str, object], ours: Mapping[str, object]
) -> Compressor:
    """Builds a user's compressor, or raises ValueError. `compressor_call` explains the arguments."""
    factory, arguments = compressor_call(reference, directory, given, ours)
    with loading.user_code(flag("compressor", reference)):
        built = factory(**arguments)
    if not isinstance(built, Compressor):
        raise ValueError(
            f"{flag('compressor', reference)} must be a gossip_jax.compression.Compressor, or a "
            f"function that returns one; got {type(built).__name__}"
        )
    # The user's functions are traced again in each Python call, so that an edit takes effect.
    retraced = retracing.anew()
    mask = None if built.mask is None else retraced(built.mask)
    return Compressor(built.name, retraced(built.encode), retraced(built.decode), mask)


def graph(reference: str, directory: Path | None, num_workers: int) -> gj.Graph:
    """Returns a user's graph as a `Graph` of `num_workers` workers, or raises ValueError."""
    label = flag("graph", reference)
    topology: Any = find("graph", reference, directory, gj.Graph)
    # The edges of a networkx graph are a callable set, and not a function of the number of workers.
    if callable(topology) and not isinstance(topology, Set):
        with loading.user_code(label):
            topology = _call_graph_function(topology, num_workers)

    is_edge_list = isinstance(topology, list | tuple | Set)
    is_networkx_graph = hasattr(topology, "edges")
    is_array = bool(getattr(topology, "ndim", 0))
    if is_edge_list or is_networkx_graph or is_array:
        with prefixed(label):
            nodes = getattr(topology, "nodes", range(num_workers))
            topology = gj.graphs.from_edges(len(nodes), topology)

    if not isinstance(topology, gj.Graph):
        raise ValueError(
            f"{label} must be a gossip_jax.Graph, a networkx graph, a list of edges, a mixing matrix, "
            f"or a function of the number of workers that returns one; got {type(topology).__name__}"
        )
    if topology.num_workers != num_workers:
        raise ValueError(
            f"{label} has {topology.num_workers} workers; got {flag('workers', num_workers)}"
        )
    return topology


def forget_graphs() -> None:
    """Clears the cached results of users' graph functions. Call it between runs."""
    _call_graph_function.cache_clear()


@functools.cache  # A random graph must stay the same within a run.
def _call_graph_function(function: Callable[[int], object], num_workers: int) -> object:
    return function(num_workers)
