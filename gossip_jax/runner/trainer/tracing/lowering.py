"""Digests JAX code by the program that it is lowered to, whatever its names and its source text.

Every host lowers for a CPU, so that all get the same digest. Before that, logging is removed, and other
callbacks and code for accelerators are replaced by code that any host can lower for a CPU.
"""

import functools
import re
from collections.abc import Callable, Sequence, Set
from typing import Any

import jax
import xxhash
from jax.extend.core import Jaxpr, JaxprEqn

from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.fingerprints.digests import Digest, Floats
from gossip_jax.runner.trainer.tracing.constants import separate
from gossip_jax.runner.trainer.tracing.traces import (
    Trace,
    cached,
    equations,
    shape_of,
    without_dead_code,
)

INCOMPLETE = "?"
"""Begins a digest that does not cover all that a function computes."""

_FUNCTION = re.compile(r"\n  func\.func \w+ ")
_SYMBOL = re.compile(r'@(?:"[^"]*"|[\w.$-]+)')
_CALLBACK = re.compile(r"custom_call @\w*python\w*callback")
_PLATFORMS = frozenset({"cpu", "cuda", "rocm", "tpu"})
_CUDNN = ("dot_product_attention", "scaled_matmul")  # the beginnings of the names of its primitives


def digest_program(trace: Callable[[], Trace]) -> str:
    """Returns the digest of the function that `trace()` traces.

    The digest begins with `INCOMPLETE` if the result depends on a callback, and then covers only the
    JAX code around the callback. It is just `INCOMPLETE` if the function cannot be traced or lowered.
    If the function has constants that a device may have computed, it is a `Digest`: a string that also
    describes those floats up to rounding.
    """
    try:
        traced = trace()
        # `code` is equal only for traces with the same operations and constants.
        return cached(("digest", traced.code), functools.partial(_digest, traced))
    except Exception:  # Training reports a user's error, and any primitive may lack a CPU lowering.
        return INCOMPLETE


def _digest(traced: Trace) -> str:
    callback_effects: set[Any] = set()
    for equation, _ in equations(traced.jaxpr):
        if _is_callback(equation):
            callback_effects.update(equation.effects)
    # Without their effects, the callbacks whose results are not used are dead code.
    traced = traced.with_jaxpr(rewritten(traced.jaxpr, lambda equation: equation, callback_effects))
    live = [equation for equation, _ in equations(traced.jaxpr)]

    staged: Any = traced.with_jaxpr(rewritten(traced.jaxpr, _for_cpu)).staged()
    lowered = staged.lower(lowering_platforms=("cpu",))
    text = lowered.compiler_ir().operation.get_asm()
    # The constants of inner functions are arguments too. No public name gives their values.
    inner_constants = lowered._lowering.const_args if "jax.const" in text else ()
    constants = traced.constants, inner_constants

    program = hashing.of_text([_digest_main(text), hashing.of_arrays(constants)])
    # `_for_cpu` has erased which platforms each branch is for, so the digest adds them.
    choices = [equation.params["platforms"] for equation in live if _chooses_platform(equation)]
    digest = hashing.of_text([program, choices or ""])  # Stored runs hold digests of this form.
    # A library's primitive may become a callback only when it is lowered.
    if any(_is_callback(equation) for equation in live) or _CALLBACK.search(text):
        digest = INCOMPLETE + digest

    # Another device may round the `computed` constants differently. So `Floats` describes those up to
    # rounding, and the rest of the program exactly.
    text_without_floats, other_digests, computed = separate(text, jax.tree.leaves(constants))
    if not computed:
        return digest
    floats = Floats.of(computed, [_digest_main(text_without_floats), other_digests, choices])
    return Digest(digest, lambda: floats)


def _is_callback(equation: JaxprEqn) -> bool:
    return "callback" in equation.params or equation.primitive.name == "debug_print"


def _chooses_platform(equation: JaxprEqn) -> bool:
    """Returns whether an equation computes the index of the branch in `lax.platform_dependent`."""
    return equation.primitive.name == "platform_index" and _names_devices(equation.params["platforms"])


def _names_devices(branches: Sequence[Sequence[str] | None]) -> bool:
    """Returns whether a branch is for a type of device, and not for kernels as in `jnp.diagonal`.

    Each entry names the platforms of a branch, or is None for the default branch.
    """
    return any(_PLATFORMS.intersection(platforms or ()) for platforms in branches)


def _for_cpu(equation: JaxprEqn) -> JaxprEqn:
    """Returns an equation whose lowering for a CPU shows all that any device would compute."""
    name = equation.primitive.name
    params = dict(equation.params)
    if _chooses_platform(equation):  # With only a default branch, the index is 0 on every platform.
        return equation.replace(params={"platforms": (None,)})
    if name == "cond":
        platforms = params.pop("branches_platforms", None)
        if platforms and _names_devices(platforms):
            return equation.replace(params=params)  # An ordinary conditional keeps all its branches.
    if name == "pallas_call" and params["interpret"] is not True:
        return equation.replace(params=params | {"interpret": True})
    if name.startswith(_CUDNN):  # These have no lowering for a CPU.
        return _opaque(equation, f"{name}_{hashing.of_text(sorted(params.items()))}")
    return _opaque(equation, name) if _is_callback(equation) else equation


def _opaque(equation: JaxprEqn, name: str) -> JaxprEqn:
    """Returns a call to an external function of this name, with the same arguments and results."""
    results = [shape_of(variable.aval) for variable in equation.outvars]
    call = jax.ffi.ffi_call(name, results)
    operands = [shape_of(variable.aval) for variable in equation.invars]
    (external,) = jax.make_jaxpr(call)(*operands).eqns
    return equation.replace(primitive=external.primitive, params=external.params)


def rewritten(
    jaxpr: Jaxpr, rewrite: Callable[[JaxprEqn], JaxprEqn], dropped: Set[Any] = frozenset()
) -> Jaxpr:
    """Rewrites all equations, nested ones too, and removes the `dropped` effects.

    A nested jaxpr that changes loses its dead code. An unchanged jaxpr is returned itself.
    """

    def rewrite_parameter(value: Any) -> Any:
        if type(value) is tuple:
            entries = tuple(rewrite_parameter(entry) for entry in value)
            return value if _are_same(entries, value) else entries
        if not isinstance(value, Jaxpr):
            return value
        inner = rewritten(value, rewrite, dropped)
        if inner is value:
            return value
        live, constants = without_dead_code(inner, value.consts)
        return live.with_consts(constants)

    def rewrite_equation(equation: JaxprEqn) -> JaxprEqn:
        old = tuple(equation.params.values())
        new = rewrite_parameter(old)
        if new is not old or equation.effects & dropped:
            params = dict(zip(equation.params, new, strict=True))
            equation = equation.replace(params=params, effects=equation.effects - dropped)
        return rewrite(equation)

    changed = [rewrite_equation(equation) for equation in jaxpr.eqns]
    if _are_same(changed, jaxpr.eqns):
        return jaxpr
    return jaxpr.replace(eqns=changed, effects=jaxpr.effects - dropped)


def _are_same(first: Sequence[object], second: Sequence[object]) -> bool:
    return all(left is right for left, right in zip(first, second, strict=True))


def _digest_main(text: str) -> str:
    """Digests the main function, with the digest of each callee in place of the callee's name."""
    bodies: dict[str, str] = {}
    for function in _FUNCTION.split(text)[1:]:  # The first piece is the module's header.
        name, _, body = function.removesuffix("\n}\n").partition("(")
        bodies[name] = body

    @functools.cache
    def digest_of(name: str) -> str:
        if name not in bodies:
            return name
        body = _SYMBOL.sub(lambda symbol: digest_of(symbol[0]), bodies[name])
        return xxhash.xxh3_64_hexdigest(body.encode())

    return digest_of("@main")
