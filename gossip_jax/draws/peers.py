"""The old location of `gossip_jax.schedules.peers`."""

from gossip_jax._compat import _deprecated

__getattr__ = _deprecated.module_getattr(__name__)
