"""The table of old public names, all of which keep working.

Using one gives no warning, because a program that runs with warnings as errors would break.

To rename something public, add a row to `OLD_NAMES`. Then put
`__getattr__ = _deprecated.module_getattr(__name__)` in its module or, for a member of a class,
`@_deprecated.with_old_members` on the class.
"""

import inspect
import pkgutil
import sys
from collections.abc import Callable
from typing import Any, TypeVar

OLD_NAMES: dict[str, dict[str, str]] = {
    "gossip_jax.absence": {
        "among": "restrict_to",
        "sitting_out": "skip_inactive",
        "without": "mask_workers",
    },
    "gossip_jax.axis": {
        "across": "device_axis_name",
        "in_all_parts": "on_all_shards",
        "within": "replica_axis_name",
    },
    "gossip_jax.checks": {
        "floating_dtype": "gossip_jax._compat._legacy:floating_dtype",
        "moving_rate": "gossip_jax._compat._legacy:moving_rate",
        "probability": "gossip_jax._compat._legacy:probability",
    },
    "gossip_jax.draws": {
        "Draw": "gossip_jax.schedules:CommunicationSchedule",
        "at_random": "gossip_jax.schedules:random_turn",
        "every": "gossip_jax.schedules:static",
        "in_turn": "gossip_jax.schedules:round_robin",
        "independently": "gossip_jax.schedules:bernoulli",
        "pairing": "gossip_jax.schedules:pairing",
        "uniform_peers": "gossip_jax.schedules:uniform_peers",
    },
    "gossip_jax.draws.peers": {
        "_CompiledPairing": "gossip_jax.schedules.peers:_FactorisedPairing",
        "_Pairing": "gossip_jax.schedules.peers:_UniformPairing",
        "_UniformPeers": "gossip_jax.schedules.peers:_UniformPeers",
        "pairing": "gossip_jax.schedules:pairing",
        "uniform_peers": "gossip_jax.schedules:uniform_peers",
    },
    "gossip_jax.draws.routes": {
        "_AtRandom": "gossip_jax.schedules.routes:_RandomTurn",
        "_Every": "gossip_jax.schedules.routes:_Static",
        "_InTurn": "gossip_jax.schedules.routes:_RoundRobin",
        "_Independently": "gossip_jax.schedules.routes:_Bernoulli",
        "at_random": "gossip_jax.schedules:random_turn",
        "every": "gossip_jax.schedules:static",
        "in_turn": "gossip_jax.schedules:round_robin",
        "independently": "gossip_jax.schedules:bernoulli",
    },
    "gossip_jax.exchange": {
        "axis_size": "gossip_jax._compat._legacy:axis_size",
        "brought": "weighted_neighbour_sum",
        "gathered": "all_gather",
        "heard": "receive_scalar",
        "of_worker": "select_worker",
    },
    "gossip_jax.graphs._graph:Graph": {
        "among": "subgraph",
        "carries": "first_route_mask",
        "is_of_matchings": "has_only_matchings",
    },
    "gossip_jax.graphs.base": {
        "base": "base_k",
    },
    "gossip_jax.graphs.measures": {
        "is_mixed_at_once": "supports_all_routes",
    },
    "gossip_jax.graphs.routing": {
        "Ways": "HopPlan",
        "ways": "plan_hops",
    },
    "gossip_jax.health": {
        "Watched": "gossip_jax._compat._legacy:Watched",
        "watching": "track_nonfinite",
    },
    "gossip_jax.matchings": {
        "exchanges": "gossip_jax._compat._legacy:exchanges",
        "matchings": "gossip_jax.graphs.complete:matchings",
        "pairs": "gossip_jax._compat._legacy:pairs",
        "used": "gossip_jax._compat._legacy:used",
    },
    "gossip_jax.mixing": {
        "both_ways": "symmetrise",
        "by_route": "gather_by_route",
        "keeps_sum": "preserves_sum",
    },
    "gossip_jax.protocols.diloco": {
        "checked_outer": "check_outer",
    },
    "gossip_jax.protocols.local_sgd": {
        "counted": "count_traffic",
    },
    "gossip_jax.rounds": {
        "also_stacked": "over_stacked_rounds",
        "is_known_silent": "gossip_jax._compat._legacy:is_known_silent",
        "is_known_to_talk": "gossip_jax._compat._legacy:is_known_to_talk",
        "known_to_talk": "gossip_jax._compat._legacy:known_to_talk",
        "silence": "silent_round",
    },
    "gossip_jax.rounds:Round": {
        "away": "inactive",
    },
    "gossip_jax.spec:Spec": {
        "draws": "needs_key",
        "draws_rounds": "needs_schedule",
        "may_miss_workers": "tolerates_dropout",
    },
    "gossip_jax.traffic": {
        "at": "select_rounds",
        "counted_collective": "all_reduce",
        "counted_gathering": "all_gather",
        "counted_pairwise": "gossip_jax._compat._legacy:counted_pairwise",
        "counted_routes": "point_to_point",
        "due": "is_sync_step",
        "expected_collective": "expected_all_reduce",
        "expected_pairwise": "gossip_jax._compat._legacy:expected_pairwise",
        "expected_routes": "expected_point_to_point",
        "in_contact": "gossip_jax.rounds:in_contact",
        "routes_in_use": "gossip_jax.rounds:routes_in_use",
        "silence": "Traffic.zero",
    },
    "gossip_jax.wire": {
        "SMALL": "gossip_jax._util._groups:MIN_BYTES",
        "as_sent": "round_to",
        "axis": "gossip_jax:axis",
        "bits": "gossip_jax._compat._legacy:bits",
        "chunks": "gossip_jax._compat._legacy:chunks",
        "decoded": "decode",
        "encoded": "encode",
        "from_bits": "gossip_jax._compat._legacy:from_bits",
        "less_own": "subtract_self",
        "pack": "gossip_jax._compat._legacy:pack",
        "rounded": "gossip_jax._compat._legacy:rounded",
        "wide": "at_least_float32",
    },
    "gossip_jax.workers": {
        "on_blocks": "gossip_jax.workers._shard_map:shard_map_workers",
    },
}
"""For each module, or class as "module:Class", its old names and their replacements.

A replacement is a name in the same module or class or, for a module, any "module:name". Private
names are those of classes that pickles refer to.
"""

_Class = TypeVar("_Class", bound=type)


def module_getattr(module: str) -> Callable[[str], Any]:
    """Returns the `__getattr__` that serves a module's old names."""

    def __getattr__(name: str) -> Any:
        if name == "__all__":  # without it, `from module import *` would miss the old names
            return _exported(module)
        new = OLD_NAMES[module].get(name)
        if new is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return pkgutil.resolve_name(new if ":" in new else f"{module}:{new}")

    return __getattr__


def _exported(module: str) -> list[str]:
    """A module's public names, old and new, without the classes and functions of other packages."""

    def is_foreign(value: Any) -> bool:
        is_definition = inspect.isclass(value) or inspect.isfunction(value)
        return is_definition and not value.__module__.startswith("gossip_jax")

    own = [name for name, value in vars(sys.modules[module]).items() if not is_foreign(value)]
    return [name for name in (*own, *OLD_NAMES[module]) if not name.startswith("_")]


def with_old_members(cls: _Class) -> _Class:
    """Class decorator that adds the old names of methods, properties and fields."""
    for old, new in OLD_NAMES[f"{cls.__module__}:{cls.__name__}"].items():
        member = getattr(cls, new, None)
        alias = property(lambda self, new=new: getattr(self, new), doc=f"The old name of `{new}`.")
        setattr(cls, old, member if inspect.isroutine(member) else alias)
    return cls
