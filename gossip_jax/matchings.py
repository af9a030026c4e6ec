"""A module of version 0.1.0. New code uses `gossip_jax.graphs.complete`."""

from gossip_jax._compat import _deprecated

__getattr__ = _deprecated.module_getattr(__name__)
