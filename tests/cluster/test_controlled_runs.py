"""Schedules and controllers of p and α with several processes."""

import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.util.flag_names import flag
from tests.cluster.test_distributed_runs import Run, results
from tests.runner.trainer import test_control as control
from tests.runner.trainer.options import test_corrections as corrections

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

FLAGS = "--workers 2 --width 16 --epochs 3 --alpha 1/2,1/8@50%"


def test_falling_p_and_alpha_equal_numpy(fork, tmp_path):
    settings = control.SETTINGS | control.FALLING
    flags = " ".join(flag(name, value) for name, value in settings.items() if name != "backend")
    Run(fork, f"{flags} --task {control.__name__}:TASK", tmp_path / "run", {}, {}).finish(0, 0)
    found = [runner.load_model(tmp_path / "run", worker=one)["params"][0] for one in range(control.W)]
    np.testing.assert_allclose(found, control.replayed(control.P, control.ALPHA)[0][-1], rtol=1e-5)


def test_corrected_gossip_equals_numpy(fork, tmp_path):
    flags = " ".join(flag(*one) for one in corrections.SETTINGS.items() if one[0] != "backend")
    Run(fork, f"{flags} --gain 0.05 --task {control.__name__}:TASK", tmp_path / "run", {}, {}).finish(
        0, 0
    )
    found = [runner.load_model(tmp_path / "run", worker=one)["params"][0] for one in range(control.W)]
    np.testing.assert_allclose(found, corrections.replayed(0.05), rtol=1e-5)


def test_corrected_gossip_reaches_the_optimum_after_a_process_has_left_and_returned(fork, tmp_path):
    """An exchange is in flight at the loss, after step 301, and scheduled at the return."""
    settings = corrections.SETTINGS | {"steps": 2408, "eval_every": 301, "overlap": 2}
    flags = " ".join(flag(*one) for one in settings.items() if one[0] != "backend")
    flags, connected = f"{flags} --task {control.__name__}:TASK", tmp_path / "connected"
    processes = Run(fork, flags, tmp_path / "run", {"pause": (4, connected)}, {"kill": 2})
    processes[0].expect("(?s)process 0 continues.*paused")
    processes[1] = processes.fork(1, {"connected": connected})
    processes.finish(0, 0)
    found = [runner.load_model(tmp_path / "run", worker=one)["params"] for one in range(control.W)]
    np.testing.assert_allclose(found, corrections.OPTIMA.mean(), atol=1e-3)


def test_a_controlled_run_whose_trainer_is_killed_continues_bit_exactly(fork, tmp_path):
    flags = f"{FLAGS} --target-distance 0.02 --control-every 4"
    Run(fork, flags, tmp_path / "whole", {}, {}).finish(0, 0)
    (killed := Run(fork, flags, tmp_path / "killed", {}, {"crash": 3})).finish(0, 0)
    assert results(tmp_path / "killed") == results(tmp_path / "whole")
    assert len({one["p"] for one in killed.record["provenance"][-1]["decisions"]}) > 2
