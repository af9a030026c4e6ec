"""`python -m gossip_jax` is the command `gossip-jax`."""

from gossip_jax.cli import main

if __name__ == "__main__":
    main()
