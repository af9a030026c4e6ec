"""Processes with an address and a disk of their own: what each keeps, and what travels."""

import json
import os
import shlex
import shutil
import signal
from pathlib import Path

import jax
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.schedules.traffic import num_bytes
from tests.cluster.test_distributed_runs import KILLED, Run, results, script

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

RUN = Path("run")
GOSSIP = "--workers 2 --width 8 --epochs 8 --p 0.3 --checkpoint-every 1 --learning-rate 0.02"
OWN_TARGETS = """
import numpy as np
from gossip_jax import runner

def task():
    rng = np.random.default_rng(0)
    start = {"large": np.float32(rng.normal(size=8192)), "small": np.ones(3, np.float32)}
    x = np.float32(rng.normal(size=(40, 8192)))
    return runner.Task(
        data=runner.Dataset(train=x[:32], validation=x[32:36], test=x[36:]),
        init=lambda key: start,
        loss=lambda params, x: (x @ params["large"] + x[:, :3] @ params["small"]).mean(),
    )
"""


def machines(root, *faults):
    """Adds a working directory and an address to each process's faults."""
    for number, own in enumerate(faults):
        (root / str(number)).mkdir(parents=True, exist_ok=True)
        yield own | {
            "cwd": root / str(number),
            "flags": ["--advertise-address", f"127.0.0.{number + 1}"],
        }


def assert_same(first, second):
    jax.tree.map(np.testing.assert_array_equal, first, second)


def test_each_machine_keeps_its_parts_resumes_from_them_and_exports_the_mean(fork, train_cli, tmp_path):
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    Run(fork, GOSSIP, RUN, *machines(whole, {}, {})).finish(0, 0)
    stopped = Run(fork, GOSSIP, RUN, *machines(broken, {}, {"signal": (2, signal.SIGINT)}))
    stopped.finish(*[128 + signal.SIGINT] * 2)
    for number in (0, 1):
        checkpoints = RunDirectory(broken / str(number) / RUN).checkpoints
        assert {*checkpoints.parts(max(checkpoints.epochs()))} - {"mean"} == {f"worker-{number}"}
        stopped[number].expect(f"--resume run --coordinator .* --process-id {number}")
    together = tmp_path / "together"
    for number in "01":
        shutil.copytree(broken / number / RUN, together, dirs_exist_ok=True)
    code, _, message = train_cli("--resume", broken / "1" / RUN)
    assert (code, "lacks worker 0" in message) == (2, True)

    Run(fork, f"--resume {RUN}", RUN, *machines(broken, {}, {})).finish(0, 0)
    first, second = (broken / number / RUN for number in "01")
    assert results(first) == results(second) == results(whole / "0" / RUN)
    assert_same(runner.load_model(first), runner.load_model(second))
    for best in (False, True):
        assert_same(*(runner.load_model(run, worker=1, best=best) for run in (first, second)))
    with pytest.raises(ValueError, match="on this machine lacks worker 0"):
        runner.load_model(second, worker=0)

    result, *lines = results(first)
    replica = num_bytes(runner.load_model(first))
    for line in lines[:-1]:
        assert line["other_bytes_sent_per_worker"] <= 0.1 * line["bytes_sent_per_worker"]
    assert (lines[0]["mean_updates"], lines[0]["consensus_distance"]) == (0, None)
    assert lines[-1]["mean_updates"] == lines[-1]["updates"]
    collected = result["other_bytes_sent_per_worker"] - lines[-1]["other_bytes_sent_per_worker"]
    assert collected in (replica / 2, replica)  # worker 1's final model, and maybe its best

    assert train_cli("--resume", together, "--backend", "pmap")[0] == 0
    alone, *measured = results(together)
    for name in ("worker_accuracy", "aggregate_accuracy", "consensus_distance"):
        assert result[name] == pytest.approx(alone[name], rel=1e-5)
    by_step = {line["updates"]: line["consensus_distance"] for line in measured[3:]}
    later = [line for line in lines if line["mean_updates"] in by_step]
    assert len({line["mean_updates"] for line in later}) in range(2, len(later))
    for line in later:
        if line["mean_updates"] == line["updates"]:
            assert line["consensus_distance"] == pytest.approx(by_step[line["updates"]], rel=1e-5)
        else:
            assert line["consensus_distance"] is line["validation_accuracy_aggregate"] is None


@pytest.mark.parametrize(("rate", "is_coded"), [(0.01, True), (30, False)], ids=["close", "far apart"])
def test_under_wire_bits_the_final_mean_is_coded_unless_the_replicas_are_far_apart(
    fork, tmp_path, rate, is_coded
):
    (task := tmp_path / "task.py").write_text(OWN_TARGETS)
    flags = f"--task {task}:task --workers 4 --epochs 1 --batch-size 4 --learning-rate {rate}"
    flags += " --peers pairing --p 0.3 --wire-bits 4 --no-collect-models --momentum 0"
    Run(fork, flags, RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    runs = [tmp_path / number / RUN for number in "01"]
    (result, *_), mean = results(runs[0]), runner.load_model(runs[0])
    assert_same(mean, runner.load_model(runs[1]))
    rows = [runner.load_model(runs[worker // 2], worker=worker) for worker in range(4)]
    large, small = (np.stack([row["params"][name] for row in rows]) for name in ("large", "small"))
    distance = np.sqrt(large.var(axis=0).sum() + small.var(axis=0).sum())
    error = np.linalg.norm(mean["params"]["large"] - large.mean(axis=0)) / distance
    assert result["is_mean_coded"] is is_coded
    assert 1e-3 < error < 0.08 if is_coded else error < 1e-5
    np.testing.assert_allclose(mean["params"]["small"], small.mean(axis=0), rtol=1e-5)
    assert result["consensus_distance"] == pytest.approx(distance, rel=0.01)
    exact_bytes = 2 * num_bytes(mean) / 4  # one all-reduce between two hosts, for each of four workers
    share = result["other_bytes_sent_per_worker"] / exact_bytes
    assert share == pytest.approx(0.26 + (not is_coded), abs=0.005)


def test_equal_replicas_cost_nothing_to_evaluate_or_to_collect(fork, tmp_path):
    flags = "--workers 2 --width 8 --epochs 3 --protocol local_sgd --period 9"
    Run(fork, flags, RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    result, *lines = results(tmp_path / "0" / RUN)
    assert [line["mean_updates"] for line in lines] == [9, 18, 27]
    assert result["other_bytes_sent_per_worker"] == 0
    assert_same(*(runner.load_model(tmp_path / "0" / RUN, worker=worker) for worker in (None, 1)))


def test_gathered_parts_are_only_at_process_0_and_are_sent_back(fork, train_cli, tmp_path):
    flags = "--workers 2 --width 8 --p 0.2 --checkpoints gathered --evaluate-mean always"
    Run(fork, f"{flags} --epochs 1", RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    held = [RunDirectory(tmp_path / number / RUN).checkpoints.parts(1) for number in "01"]
    assert held == [["mean", "worker-0", "worker-1"], ["mean"]]
    Run(fork, f"--resume {RUN} --epochs 3", RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    assert train_cli(*flags.split(), "--epochs", 3, "--backend", "pmap", "--out", "one")[0] == 0
    for found, expected in zip(results(tmp_path / "1" / RUN), results(tmp_path / "one"), strict=True):
        assert found["other_bytes_sent_per_worker"] > 0
        for name, value in expected.items():
            assert found[name] == pytest.approx(value, rel=1e-5), name


def test_after_the_coordinators_machine_is_lost_the_survivor_saves_and_continues(fork, tmp_path):
    flags = "--workers 2 --width 8 --epochs 4 --protocol diloco --period 7 --checkpoint-every 4"
    pause = {"pause": (3, tmp_path / "never")}
    faults = [*machines(tmp_path, pause, pause | {"route": ("127.0.0.2", "127.0.0.1")})]
    processes = Run(fork, flags, RUN, *faults)
    for process in processes:
        process.expect("paused")
    for pid in (*processes[0].children, processes[0].pid):
        os.kill(pid, signal.SIGKILL)
    command = processes[1].expect("resume with: gossip-jax train (.*--without 0.*)\n")[1]
    processes[1].signal(signal.SIGTERM)
    processes.finish(KILLED, 128 + signal.SIGTERM)
    with pytest.warns(UserWarning, match="epoch 2 of 4") as warned:
        runner.load_model(tmp_path / "1" / RUN)
    assert any("the mean of worker 1 alone" in str(one.message) for one in warned)
    survivor = fork(script, {"cwd": tmp_path / "1"}, shlex.split(command))
    assert survivor.wait() == 0, survivor.output
    record = json.loads((tmp_path / "1" / RUN / "result.json").read_text())
    assert record["provenance"][-1]["lost"] == {"0": 19}
    assert [line["epoch"] for line in record["metrics"]] == [1, 2, 3, 4]


TASK = """
import jax, jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

x = np.random.default_rng(0).normal(size=(96, 4)).astype("f4")
task = Task(
    data=Dataset(train=x[:64], test=x[64:]),
    init=lambda key: ({"w": jnp.ones(4), "none": jnp.ones((0, 3))}, {"mean": jnp.zeros(4), "key": key}),
    loss=lambda params, x, state: (jnp.mean((x @ params["w"]) ** 2), state | {"mean": x.mean(0)}),
    score=lambda params, x: {"loss": jnp.mean((x @ params["w"]) ** 2)},
)
"""


def test_the_mean_on_every_machine_has_the_mean_state_with_keys_and_empty_arrays(fork, tmp_path):
    (source := tmp_path / "mine.py").write_text(TASK)
    flags = f"--task {source}:task --workers 2 --batch-size 16 --epochs 2 --p 0.5"
    Run(fork, flags, RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    mean, own = (runner.load_model(tmp_path / "1" / RUN, worker=worker) for worker in (None, 1))
    first = runner.load_model(tmp_path / "0" / RUN, worker=0)
    np.testing.assert_allclose(
        mean["state"]["mean"], (first["state"]["mean"] + own["state"]["mean"]) / 2, 1e-6
    )
    assert not np.array_equal(mean["state"]["mean"], own["state"]["mean"])
    np.testing.assert_allclose(
        mean["params"]["w"], (first["params"]["w"] + own["params"]["w"]) / 2, 1e-6
    )


def test_a_survivor_that_restarts_after_the_last_epoch_still_saves_its_model(fork, tmp_path):
    flags = "--workers 2 --width 8 --epochs 2 --p 0.3 --checkpoint-every 2"
    processes = Run(fork, flags, RUN, *machines(tmp_path, {}, {"kill_at_save": 2}))
    processes.finish(0, KILLED)
    with pytest.warns(UserWarning, match="worker 1 is not in the mean replica"):
        mean = runner.load_model(tmp_path / "0" / RUN)
    assert_same(mean, runner.load_model(tmp_path / "0" / RUN, worker=0))
