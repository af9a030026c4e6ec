"""A run resumes bit-exactly in the middle of a period, or with a message in flight."""

import jax
import jax.numpy as jnp
import optax
import pytest

from gossip_jax.protocols import SPECS
from gossip_jax.runner.storage import leaves
from tests.support.cases import constant_rate
from tests.support.timings import untimed_metrics

# An epoch has nine steps, so it ends inside a period of four, and inside a delay of one.
SMALL = ["--width", "8", "--p", "0.5", "--backend", "vmap"]
OPTIONS = {"period": "4", "fragments": "2", "delay": "1", "merge": "0.3", "phase": "staggered"}
OPTIONS |= {"compressor": "quantise", "bits": "4"}


def arguments_of(spec) -> list[str]:
    given = [
        f"--{option.name.replace('_', '-')}={OPTIONS[option.name]}"
        for option in spec.options
        if option.name in OPTIONS
    ]
    return ["--protocol", spec.name, *given, *(["--delayed"] if spec.can_be_late else [])]


@pytest.mark.parametrize("name", SPECS)
def test_a_checkpoint_holds_all_of_a_protocols_state(name):
    spec = SPECS[name]
    options = {option.name: option.default_for(4) for option in spec.options} | constant_rate(spec)
    like = jax.eval_shape(spec.join(optax.identity(), **options).init, jnp.zeros(3))
    assert len(leaves.by_name(like)) == len(jax.tree.leaves(like))


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["push_sum", "streaming_diloco", "slowmo", "choco"])
def test_a_run_resumes_bit_exactly(protocol, shallow_mlp, train_cli, tmp_path):
    settings = [*SMALL, *arguments_of(SPECS[protocol])]
    whole, parts = tmp_path / "whole", tmp_path / "parts"
    for arguments in (
        [*settings, "--epochs", "3", "--out", str(whole)],
        [*settings, "--epochs", "1", "--out", str(parts)],
        ["--resume", str(parts), "--epochs", "3"],
    ):
        code, _, message = train_cli(*arguments)
        assert code == 0, message
    assert untimed_metrics(parts) == untimed_metrics(whole)
