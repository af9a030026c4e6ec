"""The benchmark's sections on the README's loop, and the flags of earlier releases."""

import json
import math

import jax
import pytest
import tyro

from experiments.bench import __main__ as bench
from experiments.bench import arrays, finetuning, host, limits, processes
from tests.support import tiny_llama

TINY = ["--width", "8", "--updates", "2", "--repeats", "1", "--backends", "vmap"]


def test_flag_values_of_the_first_release_are_accepted():
    parsed = tyro.cli(bench.Bench, args=["--backends", "shard_map", "--sections", "compile"])
    assert (parsed.backends, parsed.sections) == (("shard_map",), ("compile",))


@pytest.fixture
def measured(called, monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "rates", lambda repeats: limits.Rates(1.0, 1.0))
    monkeypatch.setattr(bench, "make_cpu_devices", lambda number: None)
    monkeypatch.setattr(arrays, "narrowed", lambda width: {"small": arrays.transformer(32, 1)})
    cache = jax.config.jax_enable_compilation_cache  # pyright: ignore[reportAttributeAccessIssue]

    def measure(*flags):
        code, out, err = called(bench.main, *TINY, *flags, "--out", tmp_path / "results.json")
        assert code == 0, err
        return json.loads((tmp_path / "results.json").read_text(encoding="utf-8")), out

    yield measure
    jax.config.update("jax_enable_compilation_cache", cache)


@pytest.mark.slow
def test_overhead_tells_silent_steps_from_communicating_ones(measured):
    found, out = measured(
        "--sections", "overhead", "--workers", 2, "--protocols", "diloco", "all_reduce"
    )
    silent = {row["protocol"]: row["is_silent"] for row in found["overhead"]}
    assert silent == {"diloco": True, "all_reduce": False}
    assert "apply_gradients" in out


@pytest.mark.slow
def test_scaling_reports_memory_that_grows_with_the_workers(measured):
    found, _ = measured("--sections", "scaling", "--scaling-workers", 2, 16, "--protocols", "dpsgd")
    few, many = found["scaling"]
    assert (few["workers"], many["workers"]) == (2, 16)
    assert many["memory_bytes"] > 4 * few["memory_bytes"]


@pytest.mark.slow
def test_coding_times_exchanges_that_recover_the_difference(measured):
    found, _ = measured("--sections", "coding")
    error = {row["bits"]: row["relative_error"] for row in found["coding"]}
    assert 0 < error[8] < error[4] < 0.3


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


@pytest.mark.slow
def test_deep_sets_each_update_beside_the_first(measured):
    with jax.numpy_dtype_promotion("standard"):  # for the bias correction of AdamW
        found, out = measured("--sections", "deep", "--workers", 2, "--deep-cases", "pmean", "dpsgd")
    assert [row["name"] for row in found["deep"]] == ["pmean", "dpsgd"]
    assert "x pmean" in out


@pytest.mark.slow
def test_compile_reports_the_baseline_and_elastic_gossip(measured):
    found, _ = measured("--sections", "compile")
    assert [row["program"] for row in found["compile"]] == ["floor", "elastic_gossip"]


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
