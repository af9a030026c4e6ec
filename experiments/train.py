"""`python -m experiments.train` is `gossip-jax train`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["train", *sys.argv[1:]])
