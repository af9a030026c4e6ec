"""Conditionals around communication."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.core import eval_jaxpr
from jax.custom_batching import custom_vmap
from jaxtyping import Bool

from gossip_jax._base import axis
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName


def when(
    predicate: Bool[Array, ""], change: Callable[[Any], Any], tree: Any, axis_name: AxisName
) -> Any:
    """Returns `change(tree)` if `predicate` holds and `tree` otherwise, without copying it.

    Args:
      predicate: must be equal on all workers if `change` communicates; otherwise they deadlock.
      change: returns a pytree with the structure, shapes and dtypes of `tree`.
      tree: a pytree of arrays.
      axis_name: the worker axis.
    """
    return when_in_stages(predicate, [change], tree, axis_name)


def when_in_stages(
    predicate: Bool[Array, ""],
    changes: Sequence[Callable[[Any], Any]],
    tree: Any,
    axis_name: AxisName,
    otherwise: Callable[[Any], Any] | None = None,
) -> Any:
    """Like `when`, for several changes in sequence. Each frees its temporary memory before the next.

    `otherwise` is the change if `predicate` does not hold. It runs without a loop, which is in place on
    a GPU but not on CPU.
    """
    leaves, structure = jax.tree.flatten(varying(tree, axis_name))

    def trace(change: Callable[[Any], Any]) -> Any:
        def change_leaves(*leaves: Array) -> list[Array]:
            changed = change(structure.unflatten(leaves))
            return varying(structure.flatten_up_to(changed), axis_name)

        return jax.make_jaxpr(change_leaves)(*leaves)

    stages = [trace(change) for change in changes]
    other = trace(otherwise) if otherwise else jax.make_jaxpr(lambda *leaves: leaves)(*leaves)
    return structure.unflatten(_in_place(jnp.asarray(predicate, bool), stages, other, leaves))


def _in_place(predicate: Array, stages: list[Any], other: Any, leaves: list[Array]) -> list[Array]:
    """Evaluates traced functions on `leaves` inside a `cond`, each as a loop of one iteration.

    XLA often copies the operands of a conditional, also in the branch that returns them unchanged, but
    it updates the carry of a loop in place. The conditional keeps it from hoisting work out of the
    loop. A while loop has no reverse-mode derivative, so the derivative is that of a plain conditional.
    `other` is the traced function of the other branch.
    """

    def choose(predicate: Array, run: Callable[[Any], Any], constants: Any, leaves: Any) -> Any:
        otherwise = functools.partial(eval_jaxpr, other.jaxpr, constants[-1])
        return lax.cond(predicate, run, lambda leaves: otherwise(*leaves), leaves)

    def looped(predicate: Array, constants: Any, leaves: Any) -> Any:
        def run(leaves: Any) -> Any:
            is_running = jnp.zeros_like(is_needed)
            for stage, own in zip(stages, constants[:-1], strict=True):
                # Depending on the previous loop's flag keeps XLA from overlapping the two.
                is_running, leaves = _loop_once(is_needed & ~is_running, is_due, stage, own, leaves)
            if other.jaxpr.outvars == other.jaxpr.invars:
                return leaves
            others = eval_jaxpr(other.jaxpr, constants[-1], *leaves)  # XLA drops them for a single run
            return list(map(functools.partial(lax.select, is_due), leaves, others))

        is_needed, is_due = _over_runs(predicate)
        return choose(is_needed, run, constants, leaves)

    def plain(predicate: Array, constants: Any, leaves: Any) -> Any:
        def run(leaves: Any) -> Any:
            for stage, own in zip(stages, constants[:-1], strict=True):
                leaves = eval_jaxpr(stage.jaxpr, own, *leaves)
            return leaves

        return choose(predicate, run, constants, leaves)

    return _with_derivative_of(plain, looped, predicate, [*stages, other], leaves)


def _loop_once(
    flag: Array, is_due: Array, stage: Any, constants: list[Array], leaves: list[Array]
) -> tuple[Array, list[Array]]:
    """Evaluates `stage` in a loop that clears `flag`, and carries only the leaves that change.

    Under a `jax.vmap` over runs, those that are not due keep their leaves. All runs share the flag,
    since JAX transposes the carry of a loop whose condition differs between them.
    """
    changed = [i for i, result in enumerate(stage.jaxpr.outvars) if result is not stage.jaxpr.invars[i]]

    def merged(carried: dict[int, Array]) -> list[Array]:
        return [carried.get(i, leaf) for i, leaf in enumerate(leaves)]

    @jax.jit  # batched once, as in `cond`
    def body(carry: tuple[Array, dict[int, Array]]) -> tuple[Array, dict[int, Array]]:
        new = eval_jaxpr(stage.jaxpr, constants, *merged(old := carry[1]))
        return jnp.zeros_like(carry[0]), {i: lax.select(is_due, new[i], old[i]) for i in changed}

    flag, ends = lax.while_loop(lambda carry: carry[0], body, (flag, {i: leaves[i] for i in changed}))
    return flag, merged(ends)


def for_first(
    count: Array, items: Array, change: Callable[[list[Array], Array], list[Array]], leaves: list[Array]
) -> list[Array]:
    """Applies `leaves = change(leaves, item)` for the first `count` of the integers `items`.

    On accelerators the loop ends after `count` items, since on a GPU each conditional waits for the
    host. On CPU it skips the others, which keeps XLA from hoisting work out of the loop.
    """

    def skipping(change: Callable[..., list[Array]], count: Array, items: Array, leaves: Any) -> Any:
        def body(leaves: Any, index: Array) -> tuple[Any, None]:
            item = items[index]
            return cond(index < count, lambda leaves: change(leaves, item), leaves), None

        return lax.scan(body, leaves, jnp.arange(len(items)))[0]

    def stopping(change: Callable[..., list[Array]], count: Array, items: Array, leaves: Any) -> Any:
        def body(index: Array, leaves: Any) -> Any:
            is_due = _over_runs(index < count)[1]
            return list(
                map(functools.partial(lax.select, is_due), change(leaves, items[index]), leaves)
            )

        return lax.fori_loop(0, _over_runs(count)[0], body, leaves)

    if axis.is_on_cpu():
        return skipping(change, count, items, leaves)
    traced = jax.make_jaxpr(change)(leaves, items[0])

    def run(loop: Callable[..., Any], control: Any, constants: Any, leaves: Any) -> Any:
        evaluate = functools.partial(eval_jaxpr, traced.jaxpr, *constants)
        return loop(lambda leaves, item: evaluate(*leaves, item), *control, leaves)

    plain = functools.partial(run, skipping)
    fast = functools.partial(run, stopping)
    return _with_derivative_of(plain, fast, (count, items), [traced], leaves)


def _with_derivative_of(
    plain: Callable[..., Any], fast: Callable[..., Any], control: Any, stages: list[Any], leaves: Any
) -> list[Array]:
    """Calls `fast(control, constants, leaves)`, which has the result and the derivative of `plain`.

    A custom derivative may not close over traced values, so both take the constants of the traced
    functions that they evaluate, `stages`, as an argument. `control` has no derivative.
    """
    effects = [effect for stage in stages for effect in stage.effects]
    names = dict.fromkeys(one.name for one in effects if type(one).__name__ == "NamedAxisEffect")
    axes = [(name, lax.axis_size(name)) for name in names]
    function = jax.custom_jvp(fast)

    def derivative(primals: Any, tangents: Any) -> Any:
        return jax.jvp(functools.partial(plain, primals[0]), primals[1:], tangents[1:])

    @function.defjvp
    def _(*arguments: Any) -> Any:
        # JAX may call this after leaving the `vmap` that bound the worker axis.
        rule, shapes = jax.make_jaxpr(derivative, axis_env=axes, return_shape=True)(*arguments)
        results = eval_jaxpr(rule.jaxpr, rule.consts, *jax.tree.leaves(arguments))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return function(control, [list(stage.consts) for stage in stages], leaves)


def cond(predicate: Array, change: Callable[[Any], Any], tree: Any) -> Any:
    """`lax.cond` whose other branch is the identity.

    Under a `jax.vmap` over runs, `lax.cond` always runs `change`; this one only if a run needs it.
    """
    is_needed, is_kept = _over_runs(predicate)

    @jax.jit  # or else `jax.vmap` would batch it again for each enclosing loop and conditional
    def changed(tree: PyTree) -> PyTree:
        return jax.tree.map(functools.partial(jnp.where, is_kept), change(tree), tree)

    return lax.cond(is_needed, changed, lambda tree: tree, tree)


def in_any_run(predicate: Array) -> Array:
    """Returns the predicate, or under a `jax.vmap` over runs whether it holds in any of them.

    As the condition of a loop, it spares JAX a pass over the whole carry in every iteration.
    """
    return _over_runs(predicate)[0]


@custom_vmap
def _over_runs(predicate: Array) -> tuple[Array, Array]:
    """Whether it holds in any run; and if so, whether in this one. Without runs, that is constant.

    For a count, the first result is the largest of any run.
    """
    return predicate, predicate.astype(bool) | True


@_over_runs.def_vmap
def _(size: int, is_batched: PyTree, predicate: Array) -> tuple[tuple[Array, Array], tuple[bool, bool]]:
    return (_over_runs(predicate.max())[0], predicate), (False, True)


def switch(index: Array, branches: Sequence[Callable[[PyTree], PyTree]], tree: PyTree) -> PyTree:
    """`lax.switch` without a derivative. Under `jax.vmap`, only the branches that a run needs run."""

    def chosen(index: Array, tree: PyTree) -> PyTree:
        return lax.switch(index, branches, tree)

    def in_turn(index: Array, tree: PyTree) -> PyTree:
        def body(turn: Array, result: PyTree) -> PyTree:
            return cond(index == turn.astype(index.dtype), lambda _: chosen(turn, tree), result)

        return lax.fori_loop(0, len(branches), body, tree)

    function = custom_vmap(chosen)

    @function.def_vmap
    def _(size: int, is_batched: PyTree, index: Array, tree: PyTree) -> tuple[PyTree, PyTree]:
        in_axes = jax.tree.map(lambda one: 0 if one else None, tuple(is_batched))
        result = jax.vmap(in_turn if is_batched[0] else chosen, in_axes)(index, tree)
        return result, jax.tree.map(lambda _: True, result)

    return function(index, tree)


def varying(tree: Any, axis_name: AxisName) -> Any:
    """Returns the same values, typed as varying between workers.

    With `check_vma=True`, `jax.shard_map` requires both branches of a conditional to have equal types,
    and the result of an exchange varies between workers. XLA removes the select, but slowly, so only
    leaves whose type has to change get one. So do 16-bit floats: without it, XLA may skip their
    rounding in a worker's own arithmetic, and equal replicas would seem to differ.
    """
    always = functools.cache(lambda: axis.worker_index(axis_name) >= 0)
    axes = axis.would_vary_over(lambda: axis.worker_index(axis_name))

    def typed(leaf: Array) -> Array:
        is_typed = isinstance(leaf, Array) and (not axes or axes <= axis.varying_over(leaf))
        if is_typed and leaf.dtype not in (jnp.bfloat16, jnp.float16):
            return leaf
        # `jnp.where` would return an empty array as it is.
        return jnp.where(always(), leaf, leaf) if jnp.size(leaf) else lax.select(always(), leaf, leaf)

    return jax.tree.map(typed, tree)
