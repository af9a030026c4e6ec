"""`python -m experiments.report` is `gossip-jax report`."""

import sys

from gossip_jax import cli

if __name__ == "__main__":
    cli.main(["report", *sys.argv[1:]])
