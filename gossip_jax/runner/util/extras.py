"""Optional dependencies."""

import importlib.util


def require(module: str, extra: str, purpose: str = "this") -> None:
    """Raises ValueError, with the install command, if a top-level module is not installed."""
    if importlib.util.find_spec(module) is None:
        raise ValueError(
            f"{purpose} needs {module}, which is not installed: in a checkout of gossip_jax, run "
            f"pip install '.[{extra}]'"
        )
