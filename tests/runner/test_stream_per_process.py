"""A streamed task whose processes read different files."""

import pytest

from gossip_jax.cli import train
from gossip_jax.runner.elastic.address import free_port
from tests.support.forked import forking

TASK = """
import numpy as np
from gossip_jax.runner import Dataset, Task

class Constant(float):
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.full((num_steps, batch_size), self, np.float32)

def data(text_file):
    text = text_file.read_text()
    return Dataset(Constant(text), np.zeros(len(text), np.float32), about={"sha256": text})

task = Task(data=data, init=lambda key: np.float32(0), loss=lambda x, batch: ((x - batch) ** 2).mean())
"""


@pytest.mark.slow
def test_a_run_resumes_only_if_every_process_has_its_own_file_again(tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    out = str(tmp_path / "run")

    def run(texts, *flags):
        place = ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2"]
        processes = []
        for number, text in enumerate(texts):
            (file := tmp_path / f"{number}.txt").write_text(text)
            own = ["--process-id", str(number), "--text-file", str(file)]
            processes.append(fork(train.main, [*flags, *place, *own]))
        return [one.wait() for one in processes], "".join(one.output for one in processes)

    with forking(tmp_path) as fork:
        new = ["--task", f"{tmp_path}/task.py:task", "--workers", "2", "--protocol", "all_reduce"]
        codes, output = run(["1", "20"], *new, "--steps", "2", "--out", out)
        assert codes == [0, 0], output
        codes, output = run(["1", "30"], "--resume", out, "--steps", "4")
        assert 0 not in codes
        assert "other data" in output
        codes, output = run(["1", "20"], "--resume", out, "--steps", "4")
        assert codes == [0, 0], output
