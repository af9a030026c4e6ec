"""The studies on two hosts run, and keep their measurements."""

import math
import runpy
import shlex
from types import SimpleNamespace

import pytest

from experiments.two_hosts import recipes, runs, unequal
from gossip_jax.cli import finetune
from tests.experiments.test_namespaces import needs_namespaces


@pytest.mark.slow
@needs_namespaces
def test_two_hosts_learn_and_their_measurement_is_reused(monkeypatch, tmp_path):
    arguments = (
        "train --task experiments.two_hosts.task:task --task-args width=8 texts=2 --warmup 0 "
        "--steps 120 --eval-every 120 --batch-size 32 --protocol local_sgd --period 20"
    )
    measured = runs.run(tmp_path, arguments, rate="100mbit")
    assert (measured.result.updates, measured.result.exchanges) == (120, 6)
    assert measured.loss() < math.log(256) - 0.5  # better than a uniform guess
    assert 0 < measured.seconds < measured.command_seconds
    assert measured.rate() > 0
    monkeypatch.setattr(runs.hosts, "run", lambda *_, **__: pytest.fail("it ran again"))
    assert runs.run(tmp_path, arguments, rate="100mbit").loss() == measured.loss()


@pytest.mark.slow
def test_finetune_accepts_the_recipes_and_one_host_gets_equal_time(monkeypatch, tmp_path):
    def at_two_steps_a_second(out, arguments, *_, **__):
        steps = finetune._parse(shlex.split(arguments)[1:], finetune.Options()).training.steps
        result = SimpleNamespace(updates=steps, updates_per_second=2, bytes_sent_per_worker=0)
        evaluation = SimpleNamespace(seconds=steps / 2, scores={"validation_loss_aggregate": 3})
        return runs.Measured(result, [evaluation], 99)

    monkeypatch.setattr(recipes, "run", at_two_steps_a_second)
    monkeypatch.setattr(recipes, "_local_folder", lambda model: tmp_path)
    recipes.main(steps=16, out=tmp_path)
    page = (tmp_path / "recipes.md").read_text(encoding="utf-8")
    cells = "| 4 | 32 | 0.0 | 16 (99) | 512 | 3.000 |"
    assert f"--period 16 --overlap 8 {cells}\n| one host {cells}" in page


def test_the_study_of_unequal_hosts_starts(called):
    code, shown, _ = called(lambda: runpy.run_path(unequal.__file__, run_name="__main__"), "--help")
    assert code == 0
    assert "--out" in shown
