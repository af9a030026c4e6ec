"""The digest of what a function computes: of its lowered program, without names and locations."""

import functools
import re
from collections.abc import Callable
from typing import Any

import jax
import xxhash
from jax.extend.mlir import ir
from jaxtyping import PyTree

from gossip_jax.runner.tasks import hashing
from gossip_jax.runner.trainer.steps.workload import equations

_FUNCTION = re.compile(r"\n  func\.func \w+ ")
_SYMBOL = re.compile(r'@(?:"[^"]*"|[\w.$-]+)')
_CALLBACKS = ("pure_callback", "io_callback")


def digest(function: Callable[..., PyTree], arguments: PyTree) -> str:
    """Lowers a function for the shapes of its arguments, and digests that.

    It is lowered for CPUs on every host. Raises whatever the function or its lowering raise.
    """
    shapes, structure = jax.tree.flatten(arguments)

    def flat(*leaves: jax.Array) -> list[jax.Array]:  # the names in a pytree would be in the program
        # Returning the arguments keeps their places, while JAX drops all code without an effect.
        return [*leaves, *jax.tree.leaves(function(*structure.unflatten(leaves)))]

    traced = jax.jit(flat).trace(*shapes)
    lowered: Any = traced.lower(lowering_platforms=("cpu",))
    text = _without_logging(lowered.compiler_ir())
    # From jax 0.12 on, large constants are arguments. No public name gives their values.
    constants = lowered._lowering.const_args if "jax.const" in text else ()
    callbacks = []
    if "callback" in text:
        found = (one for one, _ in equations(traced.lojax.jaxpr.jaxpr))
        callbacks = [one.params["callback"] for one in found if one.primitive.name in _CALLBACKS]
        if not (callbacks := callbacks and hashing.of_object(callbacks)):
            raise ValueError("the function of a callback cannot be hashed")
    return hashing.of_text([_of_main(text), hashing.of_arrays(constants), callbacks])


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
