"""Digests JAX code by the program that it is lowered to, whatever its names and its source text."""

import functools
import re
from collections.abc import Callable
from typing import Any

import xxhash
from jax.extend.mlir import ir

from gossip_jax.runner.tasks import hashing
from gossip_jax.runner.trainer.traces import Trace, equations, kept

_FUNCTION = re.compile(r"\n  func\.func \w+ ")
_SYMBOL = re.compile(r'@(?:"[^"]*"|[\w.$-]+)')
_CALLBACKS = ("pure_callback", "io_callback")


def digest_program(trace: Callable[[], Trace]) -> str:
    """Traces a function, lowers it for CPUs on every host, and digests that.

    Raises whatever the function or its lowering raise.
    """
    traced = trace()
    text = kept(("digest", traced.code), functools.partial(_lowered, traced))
    every = (one for one, _ in equations(traced.jaxpr))
    callbacks = [one.params["callback"] for one in every if one.primitive.name in _CALLBACKS]
    if (hashed := hashing.of_object(callbacks) if callbacks else "") is None:
        raise ValueError("the function of a callback cannot be hashed")
    return hashing.of_text([text, hashed])


def _lowered(traced: Trace) -> str:
    lowered: Any = traced.staged().lower(lowering_platforms=("cpu",))
    text = _without_logging(lowered.compiler_ir())
    # From jax 0.12 on, those of inner functions are arguments too. No public name gives their values.
    constants = traced.constants, lowered._lowering.const_args if "jax.const" in text else ()
    return hashing.of_text([_of_main(text), hashing.of_arrays(constants)])


def _without_logging(module: Any) -> str:
    """Returns a program's text without `jax.debug.print` and other callbacks that return nothing."""

    def collect(operation: Any) -> Any:
        if operation.name == "stablehlo.custom_call" and not operation.results:
            unused.append(operation)
        return ir.WalkResult.ADVANCE

    text, unused = module.operation.get_asm(), list[Any]()
    if "callback" not in text:
        return text
    module.operation.walk(collect)
    while unused:
        operation = unused.pop()
        owners = {one.owner for one in operation.operands if not isinstance(one.owner, ir.Block)}
        operation.erase()
        unused += [one for one in owners if not any([*result.uses] for result in one.results)]
    return re.sub(r"index = \d+ : ui64", "", module.operation.get_asm())  # which counted those too


def _of_main(text: str) -> str:
    """Digests the main function, with the digest of each that it calls in place of its name."""
    named = (one.removesuffix("\n}\n").partition("(") for one in _FUNCTION.split(text)[1:])
    bodies = {name: body for name, _, body in named}

    @functools.cache
    def of(name: str) -> str:
        if name not in bodies:
            return name
        return xxhash.xxh3_64_hexdigest(
            _SYMBOL.sub(lambda symbol: of(symbol[0]), bodies[name]).encode()
        )

    return of("@main")
