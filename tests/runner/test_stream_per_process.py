"""A streamed task whose processes read different files."""

from types import SimpleNamespace

import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.cli import train
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.setup import _require_same_kind
from gossip_jax.runner.util.address import free_port

TASK = """
import numpy as np
from gossip_jax.runner import Dataset, Task

class Constant(float):
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.full((num_steps, batch_size), self, np.float32)

def data(text_file):
    text = text_file.read_text()
    return Dataset(Constant(text), np.full(len(text), float(text), np.float32), about={"sha256": text})

task = Task(data=data, init=lambda key: np.float32(0), loss=lambda x, batch: ((x - batch) ** 2).mean())
"""


@pytest.mark.slow
def test_each_process_scores_on_its_own_file_and_resumes_only_with_it(fork, tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    out = str(tmp_path / "run")

    def launch(texts, *flags):
        place = ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2"]
        processes = []
        for number, text in enumerate(texts):
            (file := tmp_path / f"{number}.txt").write_text(text)
            own = ["--process-id", str(number), "--text-file", str(file)]
            processes.append(fork(train.main, [*flags, *place, *own]))
        return [one.wait() for one in processes], "".join(one.output for one in processes)

    new = ["--task", f"{tmp_path}/task.py:task", "--workers", "2", "--protocol", "all_reduce"]
    codes, output = launch(["1", "20"], *new, "--steps", "2", "--out", out)
    assert codes == [0, 0], output
    # Each scores on its own held-out examples: one 1, and two 20s.
    x, result = (
        runner.load_model(out)["params"],
        RunDirectory(tmp_path / "run").read_result().result,
    )
    losses = [(x - 1) ** 2, (x - 20) ** 2]
    assert result.scores["worker_loss"] == pytest.approx(losses)
    assert result.scores["aggregate_loss"] == pytest.approx((losses[0] + 2 * losses[1]) / 3)
    codes, output = launch(["1", "30"], "--resume", out, "--steps", "4")
    assert 0 not in codes
    assert "data has changed" in output
    codes, output = launch(["1", "20"], "--resume", out, "--steps", "4")
    assert codes == [0, 0], output


def test_processes_with_different_kinds_of_examples_are_refused():
    processes = SimpleNamespace(all_gather=lambda kind, name: [kind, 1])
    _require_same_kind(np.zeros((3, 5), np.int32), processes)
    with pytest.raises(ValueError, match="different kinds of data"):
        _require_same_kind([np.zeros((2, 5), np.int32)] * 2, processes)
