"""Shards have equal sizes and the requested class skew, and are the same on every placement."""

import dataclasses
import hashlib
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip_jax._base import keys
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.tasks import shards
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.tasks.registry import TASKS
from gossip_jax.runner.trainer.setup import RunSpec
from tests.support.trainer import set_up as set_up_run
from tests.support.trainer import shards_of

DIGITS = datasets.load("digits")
KEY = keys.run_key(0)


def divided(kind: Any, num_workers: int = 16, alpha: float = 0.1, seed: int = 0) -> np.ndarray:
    """Shards 640 examples of ten equal classes; returns the example indices, int [W, n]."""
    numbers = np.arange(640)
    return shards.divide(numbers, numbers % 10, num_workers, kind, alpha, keys.run_key(seed))


def set_up(**settings: Any) -> RunSpec:
    config = Config(width=8, **({"backend": "vmap"} | settings))
    return set_up_run(config, DIGITS)


def skew(counts: np.ndarray) -> float:
    """The mean over workers of the largest share of a class."""
    return float((counts.max(axis=1) / counts.sum(axis=1)).mean())


@pytest.mark.parametrize("kind", ["iid", "dirichlet", "by_label"])
@pytest.mark.parametrize("num_workers", [1, 4, 16])
def test_every_example_is_in_one_shard_and_all_shards_are_of_one_size(kind, num_workers):
    found = divided(kind, num_workers)
    assert found.shape == (num_workers, 640 // num_workers)
    assert sorted(found.ravel()) == list(range(640))


def test_iid_shards_keep_the_order_of_the_examples():
    found = shards_of(set_up(seed=3))
    content = np.asarray(found.image).tobytes() + np.asarray(found.label).tobytes()
    # As in the release that had only IID shards.
    before = "a5819ca887504345f2201bf26109789063232111d549d14e3448a4a43cabce35"
    assert hashlib.sha256(content).hexdigest() == before


def test_sharding_by_label_gives_each_worker_the_fewest_classes():
    counts = shards.label_counts(divided("by_label", num_workers=10) % 10)
    assert sorted(counts.max(axis=1)) == [64] * 10
    assert not np.array_equal(counts, np.diag([64] * 10)), "which worker has which class is drawn"


def test_the_smaller_alpha_the_fewer_classes_a_worker_has():
    skews = [
        skew(shards.label_counts(divided("dirichlet", alpha=alpha) % 10)) for alpha in (1e4, 1, 0.1)
    ]
    assert skews[0] < 0.25 < skews[1] < skews[2]
    assert skews[2] > 0.5


@pytest.mark.slow
def test_the_proportions_are_those_of_a_dirichlet_distribution():
    """A worker's class share has E[q²] = (α + 1) / (K (K α + 1)); the first worker is unconstrained."""
    alpha, num_classes, squares = 0.5, 10, list[np.ndarray]()
    numbers = np.arange(40_000)
    for seed in range(40):
        first = shards.divide(numbers, numbers % 10, 400, "dirichlet", alpha, keys.run_key(seed))[:20]
        squares.append((shards.label_counts(first % 10) / 100) ** 2)
    expected = (alpha + 1) / (num_classes * (num_classes * alpha + 1))
    # Of 100 examples drawn with these proportions: E[(c/n)²] = E[q²] + (E[q] - E[q²]) / n.
    expected += (1 / num_classes - expected) / 100
    assert np.mean(squares) == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize("kind", ["dirichlet", "by_label"])
def test_the_seed_determines_the_shards(kind):
    np.testing.assert_array_equal(divided(kind), divided(kind))
    assert not np.array_equal(divided(kind, seed=1), divided(kind))


def test_a_partition_matches_golden_values():
    """The same values mean the same shards on another machine."""
    counts = shards.label_counts(divided("dirichlet", num_workers=4, alpha=0.5) % 10)
    assert counts.tolist() == [
        [11, 23, 0, 1, 8, 51, 40, 0, 23, 3],
        [3, 0, 15, 12, 36, 12, 24, 3, 41, 14],
        [7, 2, 30, 51, 20, 1, 0, 2, 0, 47],
        [43, 39, 19, 0, 0, 0, 0, 59, 0, 0],
    ]


def test_the_shards_are_the_same_on_every_placement():
    here, there = (
        set_up(shards="dirichlet", dirichlet_alpha=0.1, backend=kind) for kind in ("vmap", "pmap")
    )
    np.testing.assert_array_equal(here.batches.shards, there.batches.shards)
    np.testing.assert_array_equal(here.batches.label_counts, there.batches.label_counts)


@pytest.mark.slow
def test_a_run_keeps_the_label_counts_of_its_workers_and_plots_them(train_cli):
    options = "--width 8 --epochs 1 --backend vmap --shards by_label --out run"
    code, _, said = train_cli(*options.split())
    assert code == 0, said
    counts = np.array(json.loads(Path("run/config.json").read_text())["label_counts"])
    assert counts.shape == (4, 10)
    assert counts.sum(axis=1).tolist() == [300] * 4
    assert (counts > 0).sum() <= 14  # three cuts through ten classes
    record = json.loads(Path("run/result.json").read_text())
    assert record["settings"]["shards"] == "by_label"
    assert record["provenance"][0]["label_counts"] == counts.tolist()
    assert Path("run/shards.png").read_bytes().startswith(b"\x89PNG")


def test_older_records_have_iid_shards():
    now = resolve(Config()).settings()
    before = {key: value for key, value in now.items() if key not in ("shards", "dirichlet_alpha")}
    assert upgrade(before) == now


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"dirichlet_alpha": 0.0}, "--dirichlet-alpha must be positive and finite; got 0.0"),
        ({"dirichlet_alpha": float("inf")}, "--dirichlet-alpha must be positive and finite; got inf"),
    ],
)
def test_an_invalid_dirichlet_alpha_is_refused(settings, said):
    with pytest.raises(ValueError, match=said):
        resolve(Config(shards="dirichlet", **settings))


def test_examples_without_labels_are_divided_at_random_only(monkeypatch):
    monkeypatch.setitem(TASKS, "digits", dataclasses.replace(TASKS["digits"], labels=None))
    resolve(Config())
    with pytest.raises(ValueError, match="--shards must be iid with --dataset digits; got by_label"):
        resolve(Config(shards="by_label"))
