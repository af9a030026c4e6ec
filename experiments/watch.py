"""`python -m experiments.watch` is `gossip-jax watch`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["watch", *sys.argv[1:]])
