"""Code that runs in plain Python and JAX also runs in the trainer."""

import dataclasses
import textwrap
from typing import TYPE_CHECKING

import jax
import optax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner.run import advice
from gossip_jax.runner.tasks.user.loading import TaskReference
from tests.support.regression import TASK, configured, error, set_up

if TYPE_CHECKING:
    from jaxtyping import PyTree


@jax.numpy_dtype_promotion("standard")
def test_annotations_are_never_evaluated(tmp_path):
    def loss(params: PyTree, batch: PyTree) -> pytest.fail("it was evaluated"):  # pyright: ignore
        return error(params, batch)

    def optimizer(rate: PyTree, decay: PyTree = 0.0):
        return optax.sgd(rate, decay)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree):
        return updates, state

    def protocol(alpha: PyTree = 0.5):
        return gj.Protocol(optax.identity().init, update)

    def callback(metrics: PyTree):
        pass

    task = dataclasses.replace(TASK, loss=loss, optimizer=optimizer, defaults={"learning_rate": 0.01})
    config = configured(out=tmp_path, protocol=protocol, optimizer_args={"decay": 0.5})
    assert runner.train(task, config, quiet=True, callback=callback).record.result.updates == 12


def test_a_task_function_has_annotations_that_are_read_as_text(tmp_path):
    text = """
        import dataclasses
        from tests.support.regression import TASK

        def task(name: str, size: NotImported = 1) -> NotImported:
            return dataclasses.replace(TASK, name=name * size)
    """
    (tmp_path / "typed.py").write_text(textwrap.dedent(text))
    assert TaskReference("typed.py:task", ("name=7", "size=2"), tmp_path).load().name == "77"


@pytest.mark.slow
def test_a_task_file_can_use_a_pool_of_processes(tmp_path):
    text = """
        import dataclasses, multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        def decode(index):
            from letters_beside import LETTERS

            return LETTERS[index]

        def task():
            from tests.support.regression import TASK

            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                return dataclasses.replace(TASK, name="".join(pool.map(decode, [2, 0])))
    """
    (tmp_path / "letters_beside.py").write_text("LETTERS = 'abc'")
    (tmp_path / "my.task.py").write_text(textwrap.dedent(text))  # `import` cannot name this file
    assert TaskReference("my.task.py:task", (), tmp_path).load().name == "ca"


@pytest.mark.parametrize("warmup", [12, 48])
def test_a_warm_up_that_is_longer_than_its_run_is_named(warmup):
    says = (
        "the warm-up of 48 steps exceeds the run's 12, so the learning rate reaches only 0.25 of its "
        "peak: give a shorter --warmup"
    )
    assert advice.warnings(set_up(warmup=warmup)) == [says] * (warmup > 12)
