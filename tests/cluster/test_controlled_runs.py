"""Schedules and controllers of p and α with several processes."""

import pytest

from tests.cluster.test_distributed_runs import Run, assert_as_in_one_process, results  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

FLAGS = "--workers 2 --width 16 --epochs 3 --alpha 1/2,1/8@50%"


def test_falling_p_and_alpha_give_the_result_of_one_process(fork, assert_as_in_one_process, tmp_path):  # noqa: F811
    flags = f"{FLAGS} --p 1,1/4@7"
    Run(fork, flags, tmp_path / "two", {}, {}).finish(0, 0)
    assert_as_in_one_process(tmp_path / "two", flags)


def test_a_controlled_run_whose_trainer_is_killed_continues_bit_exactly(fork, tmp_path):
    flags = f"{FLAGS} --target-distance 0.02 --control-every 4"
    Run(fork, flags, tmp_path / "whole", {}, {}).finish(0, 0)
    (killed := Run(fork, flags, tmp_path / "killed", {}, {"crash": 3})).finish(0, 0)
    assert results(tmp_path / "killed") == results(tmp_path / "whole")
    assert len({one["p"] for one in killed.record["provenance"][-1]["decisions"]}) > 2
