"""`gossip-jax finetune --asynchronous` on threads. Its data cannot be pickled for `compiled_once`."""

from pathlib import Path

import jax
import pytest

from gossip_jax.cli import export, finetune, report
from gossip_jax.runner.storage.run_directory import RunDirectory
from tests.support import tiny_llama


@pytest.mark.slow
def test_a_fine_tuning_run_can_be_exported_and_reported(called, monkeypatch, tmp_path, request):
    monkeypatch.chdir(tmp_path)
    # Adam needs it; set for the process, since a context would not reach the workers' threads.
    jax.config.update("jax_numpy_dtype_promotion", "standard")
    request.addfinalizer(lambda: jax.config.update("jax_numpy_dtype_promotion", "strict"))
    tiny_llama.write(tmp_path / "model")
    Path("text.txt").write_text(tiny_llama.text(100))
    flags = "--context 16 --eval-sequences 2 --learning-rate 0.01 --warmup 0 --lora-rank 2 --steps 20"
    flags += " --text-file text.txt --sample-tokens 3 --asynchronous --p 0.5 --out run"
    for main, arguments in (
        (finetune.main, f"model {flags}"),
        (export.main, "run --out adapter"),
        (report.main, "--runs run --html report.html"),
    ):
        code, _, errors = called(main, *arguments.split())
        assert code == 0, errors
    scores = RunDirectory(Path("run")).read_result().result.scores
    assert scores["aggregate_loss"] < scores["aggregate_initial_loss"] - 0.1
    assert Path("adapter/adapter_config.json").exists()
    assert "--asynchronous" in Path("report.html").read_text()
