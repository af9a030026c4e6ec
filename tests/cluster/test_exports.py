"""With several processes, each --export is written once, whatever happens to the others."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy

from gossip_jax import runner
from gossip_jax.runner.storage import export
from tests.cluster.test_distributed_runs import Run, script
from tests.support.commands import PATIENCE, wait_for


def test_of_the_processes_that_name_the_same_place_the_first_writes(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "a")
    paths = [None, *(tmp_path / name for name in ("a/model", "link/model", "a/other", "b/model"))]
    values, arrived = {}, threading.Barrier(len(paths), timeout=PATIENCE)

    def is_writer(rank):
        def barrier(name, value=None):
            values[name, rank] = value
            arrived.wait()
            return [values[name, one] for one in range(len(paths))]

        return export.is_writer(paths[rank], SimpleNamespace(rank=rank, barrier=barrier))

    with ThreadPoolExecutor(len(paths)) as pool:
        assert [*pool.map(is_writer, range(len(paths)))] == [False, True, False, True, True]
    assert os.listdir(tmp_path / "a") == os.listdir(tmp_path / "b") == []


def train_and_export(faults, arguments):
    """The export waits for the file `faults["after"]`, or fails if there is no such entry."""
    write_file = export.write_file

    def write_late_or_fail(*given):
        if "after" not in faults:
            raise OSError("the disk is full")
        wait_for(faults["after"].exists)
        return write_file(*given)

    export.write_file = write_late_or_fail
    arguments = [one.replace("localhost:", "127.0.0.1:") for one in arguments]  # unlike `launch`
    script(faults, [*arguments, "--export", str(faults["export"])])


@pytest.mark.slow
def test_a_process_exports_a_shared_run_after_the_first_has_failed_to(fork, tmp_path):
    own, failed = tmp_path / "second.safetensors", tmp_path / "failed"
    hosts = {"export": tmp_path / "first.safetensors"}, {"export": own, "after": failed}
    flags = "--workers 2 --width 8 --epochs 1 --p 0.2"
    run = Run(lambda _, *given: fork(train_and_export, *given), flags, tmp_path / "run", *hosts)
    run[0].wait()
    failed.touch()
    run.finish(2, 0)
    run[0].expect("error: the disk is full")
    run[1].expect("wrote .*second.safetensors")
    np.testing.assert_array_equal(
        safetensors.numpy.load_file(own)["params.Dense_0.kernel"],
        runner.load_model(run.out)["params"]["Dense_0"]["kernel"],
    )
