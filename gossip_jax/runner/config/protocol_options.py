"""The options of the protocols, as settings. Their help and defaults come from each `Spec`."""

import dataclasses
from dataclasses import field
from typing import Annotated, Any, Literal, get_args

import tyro

from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import CompressorName
from gossip_jax.runner.config.roles import OPTION
from gossip_jax.runner.util.cli import or_own

_COMPRESSORS = tyro.conf.arg(metavar=or_own(["None", *get_args(CompressorName)]))


def _help(name: str) -> Any:
    """Returns the help of an option: its meaning, its protocols and their defaults."""
    options = {spec.name: one for spec in SPECS.values() for one in spec.options if one.name == name}
    first = next(iter(options.values()))
    by_default: dict[str, list[str]] = {}
    for protocol, option in options.items():
        is_shown = (option.default is not None or option.shown) and option.kind is not bool
        default = f" (default: {option.shown or option.default})" if is_shown else ""
        by_default.setdefault(default, []).append(protocol)
    users = [", ".join(protocols) + default for default, protocols in by_default.items()]
    if name == "period":
        users.append("every protocol that selects peers (default: 1)")
    return tyro.conf.arg(help=f"{first.help} For {'; '.join(users)}.", help_behavior_hint="")


@dataclasses.dataclass(frozen=True)
class ProtocolOptions:
    """Hyperparameters of individual protocols. Each protocol has its own defaults."""

    alpha: Annotated[float | str | None, _help("alpha"), tyro.conf.arg(metavar="ALPHA|SCHEDULE")] = (
        field(default=None, metadata=OPTION)
    )
    period: Annotated[int | None, _help("period")] = field(default=None, metadata=OPTION)
    variant: Annotated[Literal["pull", "push"], _help("variant")] = field(
        default="pull", metadata=OPTION
    )
    wire_dtype: Annotated[Literal["bfloat16", "float16"] | None, _help("wire_dtype")] = field(
        default=None, metadata=OPTION
    )
    wire_bits: Annotated[int | None, _help("wire_bits")] = field(default=None, metadata=OPTION)
    delayed: Annotated[bool, _help("delayed")] = field(default=False, metadata=OPTION)
    phase: Annotated[Literal["together", "staggered"] | None, _help("phase")] = field(
        default=None, metadata=OPTION
    )
    order: Annotated[Literal["awc", "atc"] | None, _help("order")] = field(
        default=None, metadata=OPTION
    )
    start: Annotated[int | None, _help("start")] = field(default=None, metadata=OPTION)
    global_period: Annotated[int | None, _help("global_period")] = field(default=None, metadata=OPTION)
    slow_momentum: Annotated[float | None, _help("slow_momentum")] = field(
        default=None, metadata=OPTION
    )
    slow_learning_rate: Annotated[float | None, _help("slow_learning_rate")] = field(
        default=None, metadata=OPTION
    )
    outer_learning_rate: Annotated[float | None, _help("outer_learning_rate")] = field(
        default=None, metadata=OPTION
    )
    outer_momentum: Annotated[float | None, _help("outer_momentum")] = field(
        default=None, metadata=OPTION
    )
    fragments: Annotated[int | None, _help("fragments")] = field(default=None, metadata=OPTION)
    delay: Annotated[int | None, _help("delay")] = field(default=None, metadata=OPTION)
    merge: Annotated[float | None, _help("merge")] = field(default=None, metadata=OPTION)
    pattern: Annotated[Literal["auto", "contiguous", "strided", "sliced"] | None, _help("pattern")] = (
        field(default=None, metadata=OPTION)
    )
    pair_momentum: Annotated[float | None, _help("pair_momentum")] = field(
        default=None, metadata=OPTION
    )
    pair_learning_rate: Annotated[float | None, _help("pair_learning_rate")] = field(
        default=None, metadata=OPTION
    )
    compressor: Annotated[str | None, _help("compressor"), _COMPRESSORS] = field(
        default=None, metadata=OPTION
    )
    fraction: Annotated[float | None, _help("fraction")] = field(default=None, metadata=OPTION)
    bits: Annotated[int | None, _help("bits")] = field(default=None, metadata=OPTION)
    chunk: Annotated[int | None, _help("chunk")] = field(default=None, metadata=OPTION)
    tile: Annotated[int | None, _help("tile")] = field(default=None, metadata=OPTION)
    value_bits: Annotated[int | None, _help("value_bits")] = field(default=None, metadata=OPTION)
    pack_indices: Annotated[bool, _help("pack_indices")] = field(default=False, metadata=OPTION)
    mean_over_senders: Annotated[bool, _help("mean_over_senders")] = field(
        default=False, metadata=OPTION
    )
    error_decay: Annotated[float | None, _help("error_decay")] = field(default=None, metadata=OPTION)
    sparse_learning_rate: Annotated[float | None, _help("sparse_learning_rate")] = field(
        default=None, metadata=OPTION
    )
    beta: Annotated[float | None, _help("beta")] = field(default=None, metadata=OPTION)
    mu: Annotated[float | None, _help("mu")] = field(default=None, metadata=OPTION)
    nesterov: Annotated[bool, _help("nesterov")] = field(default=False, metadata=OPTION)
    track: Annotated[Literal["updates", "gradients"] | None, _help("track")] = field(
        default=None, metadata=OPTION
    )
    weights: Annotated[Literal["half", "whole"] | None, _help("weights")] = field(
        default=None, metadata=OPTION
    )
    gamma: Annotated[float | None, _help("gamma")] = field(default=None, metadata=OPTION)
