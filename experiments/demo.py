"""`python -m experiments.demo` is `gossip-jax demo`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["demo", *sys.argv[1:]])
