"""`--init-from` a run whose hosts each have a disk of their own."""

import json

import pytest

from gossip_jax import runner
from gossip_jax.runner.util.address import free_port
from tests.cluster.test_distributed_runs import TWO, Run, script
from tests.cluster.test_separate_machines import RUN, machines
from tests.support.commands import PATIENCE
from tests.support.regression import assert_close

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

MODEL = "--width 8 --batch-size 96"
STILL = f"{MODEL} --steps 2 --eval-every 1 --learning-rate 1e-30 --protocol no_communication"


def started_from(out):
    return json.loads((out / "config.json").read_text())["started_from"]


def test_four_workers_of_two_hosts_branch_into_six_three_and_four(fork, train_cli, tmp_path):
    flags = f"{MODEL} --workers 4 --steps 10 --eval-every 5 --p 0.1 --learning-rate 0.02 --keep-every 7"
    Run(fork, flags, RUN, *machines(tmp_path, {}, {})).finish(0, 0)
    first, second = (tmp_path / host / RUN for host in "01")
    mean, replicas = (
        runner.load_model(first),
        [runner.load_model(first, worker=one) for one in range(4)],
    )

    # Each host gives its own folder. A trainer crashes, so that all trainers start again.
    hosts = machines(tmp_path, {}, {"crash": 2})
    Run(fork, f"{STILL} --workers 6 --init-from {RUN}", "six", *hosts).finish(0, 0)
    for worker in (0, 5):
        assert_close(runner.load_model(tmp_path / "0/six", worker=worker), mean, tolerance=1e-6)
    assert started_from(tmp_path / "1/six")["kept"] == ["optimizer"]

    three = [*STILL.split(), "--workers", 3, "--out", "three", "--init-from"]
    code, _, message = train_cli(*three, f"{second}@7")
    assert (code, "lacks the workers 0, 1" in message) == (2, True)
    code, shown, message = train_cli(*three, first, second)
    assert code == 0, message
    assert "all workers start from the mean replica" in shown
    assert_close(runner.load_model(tmp_path / "three", worker=2), mean, tolerance=1e-6)

    # The second host gives all folders, and the first none.
    hosts = [*machines(tmp_path, {}, {})]
    hosts[1]["flags"] += ["--init-from", str(first), str(second)]
    Run(fork, f"{STILL} --workers 4", "four", *hosts).finish(0, 0)
    for worker, replica in enumerate(replicas):
        assert_close(runner.load_model(tmp_path / "0/four", worker=worker), replica, tolerance=1e-7)


def test_a_process_that_joins_with_another_source_is_refused(fork, train_cli, tmp_path):
    source, connected = tmp_path / "source", tmp_path / "connected"
    assert train_cli(*STILL.split(), "--workers", 2, "--out", source)[0] == 0
    arguments = [*TWO.split(), "--out", str(tmp_path / "two"), "--num-processes", "2"]
    arguments += ["--coordinator", f"localhost:{free_port()}", "--peer-timeout", str(PATIENCE)]
    first = fork(script, {"pause": (3, connected)}, [*arguments, "--process-id", "0", "--without", "1"])
    first.expect("(?s)starting with 1 of 2 processes.*paused")
    late = [*arguments, "--process-id", "1", "--init-from", str(source)]
    second = fork(script, {"connected": connected}, late)
    assert (first.wait(), second.wait()) == (0, 2), first.output
    second.expect("has already started from a new model, and not from what --init-from names")
