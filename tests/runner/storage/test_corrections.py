"""A run of an earlier release says which corrections change its steps when it resumes."""

import types

import pytest

from gossip_jax.runner import Config
from gossip_jax.runner.config.resolution import resolve
from gossip_jax.runner.storage import corrections
from gossip_jax.runner.trainer.update.optimizer import Usage

PLAIN_STEP = types.SimpleNamespace(usage=Usage(), once_a_step=types.SimpleNamespace(leaves=()))


@pytest.mark.parametrize(
    ("release", "workers", "p", "is_corrected"),
    [
        ("0.11.0", 54, "1/4,1/8@10", True),
        ("0.11.0", 53, "1/4,1/8@10", False),
        ("0.11.0", 54, 0.25, False),
        ("0.12.0", 54, "1/4,1/8@10", False),
    ],
)
def test_a_schedule_of_p_that_was_ignored_is_named(release, workers, p, is_corrected):
    config = resolve(
        Config(dataset="digits", peers="pairing", workers=workers, batch_size=workers, p=p)
    )
    sentences = corrections.since([{"versions": {"gossip_jax": release}}], config, PLAIN_STEP)
    assert len(sentences) == is_corrected
