"""`python -m experiments.table` is `gossip-jax table`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["table", *sys.argv[1:]])
