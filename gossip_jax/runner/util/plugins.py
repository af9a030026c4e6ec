"""JAX's accelerator plugins: which are installed, and why one did not start."""

import importlib.metadata
import importlib.util
import logging
import pkgutil

import jax

from gossip_jax.runner.util.files import brief

_errors: list[str] = []


def hold_errors() -> None:
    """Keeps a plugin's error for `failure`, where JAX would print its traceback and continue."""
    logging.getLogger("jax._src.xla_bridge").addFilter(_hold)


def _hold(record: logging.LogRecord) -> bool:
    if not (record.exc_info and record.exc_info[1] and "plugin" in record.getMessage()):
        return True
    _errors.append(brief(record.exc_info[1]))
    return False


def failure() -> str | None:
    """Returns the first error that a plugin raised while it was loaded."""
    return next(iter(_errors), None)


def installed() -> list[str]:
    """Returns the names of the installed plugins, found as JAX finds them, without loading any."""
    names = {entry.value for entry in importlib.metadata.entry_points(group="jax_plugins")}
    if namespace := importlib.util.find_spec("jax_plugins"):
        modules = pkgutil.iter_modules(namespace.submodule_search_locations or [], "jax_plugins.")
        names |= {module.name for module in modules}
    if importlib.util.find_spec("libtpu"):
        names.add("libtpu")
    return sorted(name.removeprefix("jax_plugins.") for name in names)


def fallback() -> str | None:
    """Says that JAX uses the CPU despite a plugin; None if it does not, or the user asked for it."""
    platforms = jax.config.values["jax_platforms"] or ""
    if jax.default_backend() != "cpu" or platforms.startswith("cpu") or not (names := installed()):
        return None
    why = f"did not start ({failure()})" if failure() else "found no device"
    return (
        f"JAX runs on the CPU: its accelerator plugin {', '.join(names)} is installed, but {why}. "
        f"Check the driver, or set JAX_PLATFORMS=cpu if the CPU is what you want"
    )
