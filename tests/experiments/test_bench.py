"""The benchmark's sections."""

import json
import math

import jax
import pytest

import gossip_jax as gj
from experiments.bench import __main__ as bench
from experiments.bench import feed, finetuning, host, many_workers, processes
from experiments.bench.gpu import arrays
from experiments.bench.interfaces import library, ratios, trainer
from tests.support import tiny_llama


@pytest.fixture
def measured(called, monkeypatch, tmp_path):
    monkeypatch.setattr(bench, "make_cpu_devices", lambda number: None)
    cache = jax.config.jax_enable_compilation_cache  # pyright: ignore[reportAttributeAccessIssue]

    def measure(*flags):
        code, out, err = called(bench.main, "--repeats", 1, *flags, "--out", tmp_path / "results.json")
        assert code == 0, err
        return json.loads((tmp_path / "results.json").read_text(encoding="utf-8")), out

    yield measure
    jax.config.update("jax_enable_compilation_cache", cache)


def test_every_protocol_has_a_counterpart():
    assert {case.partition(",")[0] for case in library.protocols()} == {*gj.protocols.SPECS}
    assert set(many_workers._SETTINGS) == set(gj.protocols.SPECS)


def test_the_worst_ratio_of_medians_comes_first():
    seconds = {"fast": [(1, 2), (90, 2), (1, 2)], "slow": [(6, 2), (8, 9), (7, 1)]}
    rows = ratios.medians(
        ratios.Timing("optax", case, "small", *pair)
        for case, pairs in seconds.items()
        for pair in pairs
    )
    assert [(row.case, row.ratio) for row in rows] == [("slow", 3.5), ("fast", 0.5)]
    assert ratios.table(rows, most=1).lines == (("optax: slow", "7.0 s", "3.5"),)


@pytest.mark.slow
def test_interfaces_can_be_restricted(measured):
    found, out = measured("--interfaces", "optax", "peers", "--sizes", "small", "--protocols", "dpsgd")
    cases = {f"{row['interface']}: {row['case']}" for row in found["interfaces"]}
    assert cases == {"optax: dpsgd, start", "optax: dpsgd, step", "peers: step"}
    assert all(f"| {case} |" in out for case in cases)


@pytest.mark.slow
def test_many_workers_are_timed_in_the_trainer_and_in_a_table(measured, monkeypatch):
    monkeypatch.setattr(many_workers, "_TABLE_SEEDS", 2)
    monkeypatch.setattr(jax, "clear_caches", lambda: None)  # later tests would compile again
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        flags = "--interfaces", "runner", "--protocols", "dpsgd", "--many", 6
        results, out = measured("--sections", "many", *flags)
    cases = {row["case"] for row in results["many"]}
    assert cases == {"MLP, dpsgd, start", "MLP, dpsgd, step", "table, beside one run at a time"}
    assert "6 workers" in out


@pytest.mark.slow
def test_the_trainer_and_the_plain_script_make_the_same_calls(tmp_path):
    for module in (trainer._OURS, trainer._PLAIN):
        (tmp_path / "cache" / module).mkdir(parents=True)  # saves the warm-up
    cases = [timing.case for timing in trainer.of_runner("small", tmp_path)]
    assert cases == ["first call", "second call", "resume", "load_model"]


@pytest.mark.slow
def test_feed_measures_each_case_beside_its_reference(measured, monkeypatch):
    for name, value in {"_STEPS": 2, "_ROWS": 2, "_CALLS": 5}.items():
        monkeypatch.setattr(feed, name, value)
    found, out = measured("--sections", "feed")
    assert [row["unit"] for row in found["feed"]] == ["ms", "MB", "MB", "s", "MB"]
    assert all(f"{row['measured'] / row['reference']:.2f}" in out for row in found["feed"])


@pytest.mark.slow
def test_host_times_the_trainer_beside_a_scan(measured, monkeypatch):
    monkeypatch.setattr(host, "MODELS", {"tiny": host.Model((4, 4, 1), 512, 8, arrays=2)})
    with jax.numpy_dtype_promotion("standard"):
        found, out = measured("--sections", "host", "--workers", 2)
    (row,) = found["host"]
    assert row["over_scan"] == pytest.approx(row["trainer"] / row["scan"])
    assert "x scan" in out


def test_resnet50_has_its_published_size():
    shapes = arrays.resnet50()
    assert (len(shapes), len({*shapes}), sum(map(math.prod, shapes))) == (161, 28, 25_557_032)


def test_a_failed_worker_is_reported_with_its_cause(tmp_path):
    (tmp_path / "broken.py").write_text("raise ImportError('a broken installation')")
    with (
        processes.started("a worker", ["broken"], {"PYTHONPATH": str(tmp_path)}) as worker,
        pytest.raises(OSError, match="a broken installation"),
    ):
        processes.ask([worker])


@pytest.mark.slow
def test_finetune_times_steps_with_and_without_rematerialisation(measured, monkeypatch, tmp_path):
    monkeypatch.setattr(finetuning, "installed", lambda: ["gossip_jax"])
    model = tiny_llama.write(tmp_path / "model")
    found, out = measured("--sections", "finetune", "--model", model, "--contexts", 8)
    assert [(row["context"], row["remat"]) for row in found["finetune"]] == [(8, None), (8, True)]
    assert all(row["tokens_per_cpu_second"] > 0 for row in found["finetune"])
    assert "Not installed: PEFT" in out
