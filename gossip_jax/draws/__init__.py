"""The old name of `gossip_jax.schedules`."""

from gossip_jax._compat import _deprecated
from gossip_jax.draws import peers as peers
from gossip_jax.draws import routes as routes

__getattr__ = _deprecated.module_getattr(__name__)
__all__ = list(_deprecated.OLD_NAMES[__name__])  # pyright: ignore[reportUnsupportedDunderAll]
