"""Conditionals around communication, which update their operands in place.

Several independent runs, such as seeds, may be batched by an outer `jax.vmap`. A predicate then differs
between the runs, and `lax.cond` would always execute both branches. The conditionals here execute a
branch only if some run needs it, and the other runs discard its result. In the code, `is_needed` says
whether any run needs a branch, and `is_due` whether this run does.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.core import eval_jaxpr
from jax.custom_batching import custom_vmap
from jax.extend.core import Jaxpr
from jaxtyping import Bool

from gossip_jax._base import axis
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import AxisName

_Constants = list[list[Array]]
"""The constants of each of several traced functions."""


def when(
    predicate: Bool[Array, ""], change: Callable[[Any], Any], tree: PyTree, axis_name: AxisName
) -> PyTree:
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
    tree: PyTree,
    axis_name: AxisName,
    otherwise: Callable[[Any], Any] | None = None,
) -> PyTree:
    """Applies several changes to `tree` in sequence if `predicate` holds, with the rules of `when`.

    Each change is a *stage*, which frees its temporary memory before the next one starts. `otherwise`
    is the change if `predicate` does not hold. That change runs directly in a conditional, and so is
    in place on a GPU but not on CPU.
    """
    leaves, structure = jax.tree.flatten(varying(tree, axis_name))

    def trace(change: Callable[[Any], Any]) -> Jaxpr:
        def change_leaves(*leaves: Array) -> list[Array]:
            changed = change(structure.unflatten(leaves))
            return varying(structure.flatten_up_to(changed), axis_name)

        return jax.make_jaxpr(change_leaves)(*leaves)

    stages = [trace(change) for change in changes]
    if otherwise is None:
        else_branch = jax.make_jaxpr(lambda *leaves: leaves)(*leaves)
    else:
        else_branch = trace(otherwise)
    return structure.unflatten(_in_place(jnp.asarray(predicate, bool), stages, else_branch, leaves))


def _in_place(
    predicate: Array, stages: list[Jaxpr], else_branch: Jaxpr, leaves: list[Array]
) -> list[Array]:
    """Evaluates the stages on `leaves` if the predicate holds, each as a loop of one iteration.

    If the predicate does not hold, `else_branch` is evaluated instead.

    XLA often copies the operands of a conditional, also in the branch that returns them unchanged, but
    it updates the carry of a loop in place. The conditional keeps XLA from hoisting work out of the
    loop. A while loop has no reverse-mode derivative, so the derivative is that of a plain conditional.
    """

    # `constants` holds those of each stage, and last those of the else branch.
    def run_else_branch(constants: _Constants, leaves: list[Array]) -> list[Array]:
        return eval_jaxpr(else_branch.jaxpr, constants[-1], *leaves)

    def looped(predicate: Array, constants: _Constants, leaves: list[Array]) -> list[Array]:
        is_needed, is_due = _over_runs(predicate)

        def run(leaves: list[Array]) -> list[Array]:
            is_running = jnp.zeros_like(is_needed)
            for stage, stage_constants in zip(stages, constants[:-1], strict=True):
                # `is_running` is always False, since each loop clears its flag. But depending on the
                # previous loop's result keeps XLA from overlapping the two loops.
                flag = is_needed & ~is_running
                is_running, leaves = _loop_once(flag, is_due, stage, stage_constants, leaves)
            if else_branch.jaxpr.outvars == else_branch.jaxpr.invars:  # it changes nothing
                return leaves
            # Runs that are not due take the other branch. With a single run, XLA drops this work.
            alternatives = run_else_branch(constants, leaves)
            return _select_each(is_due, leaves, alternatives)

        return lax.cond(is_needed, run, lambda leaves: run_else_branch(constants, leaves), leaves)

    def plain(predicate: Array, constants: _Constants, leaves: list[Array]) -> list[Array]:
        def run(leaves: list[Array]) -> list[Array]:
            for stage, stage_constants in zip(stages, constants[:-1], strict=True):
                leaves = eval_jaxpr(stage.jaxpr, stage_constants, *leaves)
            return leaves

        return lax.cond(predicate, run, lambda leaves: run_else_branch(constants, leaves), leaves)

    return _with_derivative_of(plain, looped, predicate, [*stages, else_branch], leaves)


def _loop_once(
    flag: Array, is_due: Array, stage: Jaxpr, constants: list[Array], leaves: list[Array]
) -> tuple[Array, list[Array]]:
    """Evaluates `stage` once if `flag` is set. Returns the cleared flag and the new leaves.

    The stage is the body of a loop that clears `flag`, and that carries only the leaves that change.
    Under a `jax.vmap` over runs, a run that is not due keeps its leaves. All runs share the flag,
    since JAX transposes the carry of a loop whose condition differs between them.
    """
    changed_indices = [
        i for i, result in enumerate(stage.jaxpr.outvars) if result is not stage.jaxpr.invars[i]
    ]

    def all_leaves(carried: dict[int, Array]) -> list[Array]:
        return [carried.get(i, leaf) for i, leaf in enumerate(leaves)]

    @jax.jit  # without `jit`, `jax.vmap` would batch the body again for each enclosing loop
    def body(carry: tuple[Array, dict[int, Array]]) -> tuple[Array, dict[int, Array]]:
        flag, old = carry
        new = eval_jaxpr(stage.jaxpr, constants, *all_leaves(old))
        return jnp.zeros_like(flag), {i: lax.select(is_due, new[i], old[i]) for i in changed_indices}

    carried = {i: leaves[i] for i in changed_indices}
    flag, carried = lax.while_loop(lambda carry: carry[0], body, (flag, carried))
    return flag, all_leaves(carried)


def _select_each(predicate: Array, if_true: list[Array], if_false: list[Array]) -> list[Array]:
    return [lax.select(predicate, new, old) for new, old in zip(if_true, if_false, strict=True)]


def for_first(
    count: Array, items: Array, change: Callable[[list[Array], Array], list[Array]], leaves: list[Array]
) -> list[Array]:
    """Applies `leaves = change(leaves, item)` for the first `count` of the integers `items`.

    On accelerators the loop ends after `count` items, since on a GPU each conditional waits for the
    host. On CPU the loop visits all items, and a conditional skips those after the first `count`. That
    keeps XLA from hoisting work out of the loop.
    """

    def skipping(
        change: Callable[..., list[Array]], count: Array, items: Array, leaves: list[Array]
    ) -> list[Array]:
        def body(leaves: list[Array], index: Array) -> tuple[list[Array], None]:
            item = items[index]
            return cond(index < count, lambda leaves: change(leaves, item), leaves), None

        leaves, _ = lax.scan(body, leaves, jnp.arange(len(items)))
        return leaves

    def stopping(
        change: Callable[..., list[Array]], count: Array, items: Array, leaves: list[Array]
    ) -> list[Array]:
        def body(index: Array, leaves: list[Array]) -> list[Array]:
            _, is_due = _over_runs(index < count)
            return _select_each(is_due, change(leaves, items[index]), leaves)

        largest_count, _ = _over_runs(count)
        return lax.fori_loop(0, largest_count, body, leaves)

    if axis.is_on_cpu():
        return skipping(change, count, items, leaves)
    traced = jax.make_jaxpr(change)(leaves, items[0])  # any item gives the type

    def run(
        loop: Callable[..., list[Array]],
        control: tuple[Array, Array],
        constants: _Constants,
        leaves: list[Array],
    ) -> list[Array]:
        def traced_change(leaves: list[Array], item: Array) -> list[Array]:
            # `constants` has an entry for each jaxpr, and `traced` is the only one.
            return eval_jaxpr(traced.jaxpr, constants[0], *leaves, item)

        count, items = control
        return loop(traced_change, count, items, leaves)

    # The derivative is that of `skipping`, since a loop of traced length has none in reverse mode.
    plain = functools.partial(run, skipping)
    fast = functools.partial(run, stopping)
    return _with_derivative_of(plain, fast, (count, items), [traced], leaves)


def _with_derivative_of(
    plain: Callable[..., Any],
    fast: Callable[..., Any],
    control: PyTree,
    stages: list[Jaxpr],
    leaves: list[Array],
) -> list[Array]:
    """Returns `fast(control, constants, leaves)`, but differentiates `plain`, which has equal results.

    Both functions evaluate the jaxprs `stages`. A custom derivative may not close over traced values,
    so they take the constants of those jaxprs as an argument. `control` holds the values that steer
    the functions, such as a predicate, and has no derivative.
    """
    axis_sizes = {}  # of the named axes that the stages use
    for stage in stages:
        for effect in stage.effects:
            if type(effect).__name__ == "NamedAxisEffect":  # JAX does not export this class
                name = cast(Any, effect).name
                axis_sizes[name] = lax.axis_size(name)
    axes = list(axis_sizes.items())
    function = jax.custom_jvp(fast)

    def derivative(primals: PyTree, tangents: PyTree) -> PyTree:
        # The arguments are `(control, constants, leaves)`, and only the last two are differentiated.
        plain_with_control = functools.partial(plain, primals[0])
        return jax.jvp(plain_with_control, primals[1:], tangents[1:])

    @function.defjvp
    def function_jvp(*arguments: Any) -> Any:
        # JAX may call this after leaving the `vmap` that bound the worker axis. So the derivative is
        # traced with the named axes bound again.
        rule, shapes = jax.make_jaxpr(derivative, axis_env=axes, return_shape=True)(*arguments)
        results = eval_jaxpr(rule.jaxpr, rule.consts, *jax.tree.leaves(arguments))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return function(control, [list(stage.consts) for stage in stages], leaves)


def cond(predicate: Array, change: Callable[[Any], Any], tree: PyTree) -> PyTree:
    """Returns `change(tree)` if the predicate holds, and otherwise `tree`.

    Under a `jax.vmap` over runs, `lax.cond` would always execute `change`. This function does so only
    if some run needs it.
    """
    is_needed, is_due = _over_runs(predicate)

    @jax.jit  # without `jit`, `jax.vmap` would batch this again for each enclosing loop and conditional
    def changed(tree: PyTree) -> PyTree:
        return jax.tree.map(functools.partial(jnp.where, is_due), change(tree), tree)

    return lax.cond(is_needed, changed, lambda tree: tree, tree)


def in_any_run(predicate: Array) -> Array:
    """Returns the predicate, or under a `jax.vmap` over runs whether it holds in any of them.

    If a loop's condition differs between runs, JAX selects between the old and the new carry in every
    iteration. This condition avoids that pass, but the body must change nothing in a run that is done.
    """
    holds_in_any, _ = _over_runs(predicate)
    return holds_in_any


@custom_vmap
def _over_runs(value: Array) -> tuple[Array, Array]:
    """Returns the maximum of a flag or a count over the runs of a `jax.vmap`, and this run's value.

    The maximum is not batched, so it can control a conditional or a loop. The second result is meant
    for the code inside, where it selects the runs that keep their results. Without a `jax.vmap`, that
    code is reached only if the flag is set. So the second result is then always True, which lets XLA
    remove the selection.
    """
    always = value.astype(bool) | True  # a constant, but with the shape and the varying axes of `value`
    return value, always


@_over_runs.def_vmap
def _over_runs_vmap(
    size: int, is_batched: PyTree, values: Array
) -> tuple[tuple[Array, Array], tuple[bool, bool]]:
    maximum, _ = _over_runs(values.max())  # the recursive call serves an enclosing `jax.vmap`
    return (maximum, values), (False, True)  # the results, and whether each is batched


def switch(index: Array, branches: Sequence[Callable[[PyTree], PyTree]], tree: PyTree) -> PyTree:
    """Returns `branches[index](tree)`, as `lax.switch` does, but has no derivative.

    Under a `jax.vmap` over runs, a branch is executed only if some run needs it. Each branch must
    return the shapes and dtypes of `tree`.
    """

    def chosen(index: Array, tree: PyTree) -> PyTree:
        return lax.switch(index, branches, tree)

    def chosen_by_loop(index: Array, tree: PyTree) -> PyTree:
        """Visits every branch. With a batched index, `lax.switch` would execute all of them."""

        def body(branch: Array, result: PyTree) -> PyTree:
            return cond(index == branch.astype(index.dtype), lambda _: chosen(branch, tree), result)

        return lax.fori_loop(0, len(branches), body, tree)

    function = custom_vmap(chosen)

    @function.def_vmap
    def function_vmap(
        size: int, is_batched: PyTree, index: Array, tree: PyTree
    ) -> tuple[PyTree, PyTree]:
        in_axes = jax.tree.map(lambda batched: 0 if batched else None, tuple(is_batched))
        index_is_batched = is_batched[0]
        choose = chosen_by_loop if index_is_batched else chosen
        result = jax.vmap(choose, in_axes)(index, tree)
        return result, jax.tree.map(lambda _: True, result)

    return function(index, tree)


def varying(tree: PyTree, axis_name: AxisName) -> PyTree:
    """Returns the same values, typed as varying between workers.

    With `check_vma=True`, `jax.shard_map` requires both branches of a conditional to have equal types,
    and the result of an exchange varies between workers. A select on the worker's index changes the
    type. XLA removes such a select, but slowly, so a leaf gets one only if its type has to change, or
    if it holds 16-bit floats. Without the select, XLA may skip the rounding of those floats in a
    worker's own arithmetic, and equal replicas would seem to differ.
    """
    varying_true = functools.cache(lambda: axis.worker_index(axis_name) >= 0)
    # The mesh axes over which the worker's index is typed as varying; none without `check_vma=True`.
    worker_axes = axis.would_vary_over(lambda: axis.worker_index(axis_name))

    def mark_varying(leaf: Array) -> Array:
        is_varying = isinstance(leaf, Array) and (
            not worker_axes or worker_axes <= axis.varying_over(leaf)
        )
        if is_varying and leaf.dtype not in (jnp.bfloat16, jnp.float16):
            return leaf
        if jnp.size(leaf) == 0:  # `jnp.where` would return an empty array as it is
            return lax.select(varying_true(), leaf, leaf)
        return jnp.where(varying_true(), leaf, leaf)

    return jax.tree.map(mark_varying, tree)
