"""`Placement.pmap`: a function of one worker under `jax.pmap` itself."""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from gossip_jax._training.workers import _mapping


class Pmapped:
    """A `jax.pmap` whose arguments are checked as those of `Placement.map`."""

    def __init__(
        self,
        function: Callable[..., Any],
        in_axes: _mapping.Axes,
        donate_argnums: tuple[int, ...],
        axis_name: str,
        devices: Sequence[Any],
    ):
        self._function, self._in_axes, self._donate_argnums = function, in_axes, donate_argnums
        self._axis_name, self._devices = axis_name, devices
        self._by_structure: dict[Any, Any] = {}

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._pmapped(arguments, keywords)(*arguments)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """As the method of a jitted function."""
        return self._pmapped(arguments, {}).lower(*arguments)

    def _pmapped(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        _mapping.check_arguments(arguments, keywords, self._in_axes, len(self._devices))
        structure = jax.tree.structure(arguments)
        if structure not in self._by_structure:
            # An axis for each leaf: jax.pmap (0.10 to 0.12) takes an axis for each argument for just
            # that if the arguments happen to have as many leaves as there are arguments.
            axes = _mapping.axes_per_argument(self._in_axes, len(arguments))
            both = zip(structure.children(), axes, strict=True)
            self._by_structure[structure] = jax.pmap(
                self._function,
                axis_name=self._axis_name,
                in_axes=tuple(tree.unflatten([axis] * tree.num_leaves) for tree, axis in both),
                donate_argnums=self._donate_argnums,
                devices=self._devices,
            )
        return self._by_structure[structure]
