"""JAX's accelerator plugins: which are installed, and whether JAX uses them."""

import functools
import importlib.metadata
import importlib.util
import pkgutil

import jax


@functools.cache  # it reads a file of every installed package
def installed() -> list[str]:
    """Returns the names of the installed plugins, found as JAX finds them, without loading any."""
    names = {entry.value for entry in importlib.metadata.entry_points(group="jax_plugins")}
    namespace = importlib.util.find_spec("jax_plugins")
    if namespace:
        modules = pkgutil.iter_modules(namespace.submodule_search_locations or [], "jax_plugins.")
        names |= {module.name for module in modules}
    if importlib.util.find_spec("libtpu"):
        names.add("libtpu")
    return sorted(name.removeprefix("jax_plugins.") for name in names)


def fallback() -> str | None:
    """Returns a warning if JAX uses the CPU despite a plugin, and the user has not asked for that."""
    platforms = jax.config.values["jax_platforms"] or ""
    if jax.default_backend() != "cpu" or platforms.startswith("cpu"):
        return None
    names = installed()
    if not names:
        return None
    return (
        f"JAX runs on the CPU: its accelerator plugin {', '.join(names)} is installed, but has no "
        f"device. Check the driver, or set JAX_PLATFORMS=cpu if the CPU is what you want"
    )
