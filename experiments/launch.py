"""`python -m experiments.launch` is `gossip-jax launch`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["launch", *sys.argv[1:]])
