"""The checks and measurements of `gossip-jax doctor`."""
