"""What sources, streams and repeated calls cost, each beside a run that has no such cost."""

import dataclasses
import statistics
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import psutil
from jax import Array

from gossip_jax import runner

_BATCH, _FEATURES, _WIDTH = 128, 784, 512
_STEPS, _ROWS, _CALLS = 200, 20, 500
_EXAMPLES = np.random.default_rng(0).normal(size=(4096, _FEATURES)).astype(np.float32)
_MB = 1e6


class Row(NamedTuple):
    """A measurement, and the reference that it is divided by."""

    case: str
    unit: str
    measured: float
    reference: float


@dataclasses.dataclass
class _Source:
    """Repeats the examples up to a length, and waits for each batch like a slow disk."""

    length: int
    seconds_per_batch: float = 0.0

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> np.ndarray:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[np.ndarray]:
        time.sleep(self.seconds_per_batch * len(indices) / _BATCH)
        return [*_EXAMPLES[np.array(indices) % len(_EXAMPLES)]]


class _Stream:
    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> np.ndarray:
        steps = np.arange(first_step, first_step + num_steps)[:, None]
        places = (steps * num_workers + worker) * batch_size + np.arange(batch_size)
        return _EXAMPLES[(places + seed) % len(_EXAMPLES)]


def measure(repeats: int) -> Iterator[Row]:
    """Yields each case. Times are medians over the repeats, in which the two runs alternate."""
    _step_seconds(_EXAMPLES)  # compiles
    pairs = list[tuple[float, float]]()
    for _ in range(repeats):
        arrays = _step_seconds(_EXAMPLES)
        pairs.append((_step_seconds(_Source(len(_EXAMPLES), arrays / 2)), arrays))
    source, arrays = (1e3 * statistics.median(one) for one in zip(*pairs, strict=True))
    yield Row("a step with a source that waits for half a step / with arrays", "ms", source, arrays)
    short = _peak_megabytes(_Source(10**4), _STEPS // 2)
    yield Row(
        "a source of 10⁶ examples / 10⁴", "MB", _peak_megabytes(_Source(10**6), _STEPS // 2), short
    )
    yield Row("ten times --eval-every", "MB", _peak_megabytes(_Source(10**4), 5 * _STEPS), short)
    yield _table_restart()
    yield _repeated_calls()


def _task(train: object, width: int = _WIDTH) -> runner.Task:
    """Returns an autoencoder."""

    def init(key: Array) -> Array:
        return 0.01 * jax.random.normal(key, (2, _FEATURES, width))

    def loss(weights: Array, batch: Array) -> Array:
        return jnp.mean((jnp.tanh(batch @ weights[0]) @ weights[1].T - batch) ** 2)

    data = runner.Dataset(train, _EXAMPLES[:8], validation=_EXAMPLES[:8])
    return runner.Task(data=data, init=init, loss=loss)


def _train(task: runner.Task, callback: Callable[..., object] | None = None, **settings: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = runner.Config(batch_size=_BATCH, backend="vmap", out=folder, **settings)
        runner.train(task, config, quiet=True, callback=callback)


def _step_seconds(train: object) -> float:
    """Returns the time of a step between the first validation and the last."""
    times = list[float]()
    _train(
        _task(train), lambda _: times.append(time.perf_counter()), steps=3 * _STEPS, eval_every=_STEPS
    )
    return (times[-1] - times[0]) / (2 * _STEPS)


def _peak_megabytes(source: _Source, eval_every: int) -> float:
    """Returns the most memory that Python and NumPy hold during a run."""
    tracemalloc.start()
    try:
        _train(_task(source), steps=5 * _STEPS, eval_every=eval_every, checkpoint_every=0)
        return tracemalloc.get_traced_memory()[1] / _MB
    finally:
        tracemalloc.stop()


def _table_restart() -> Row:
    settings = {"steps": _STEPS, "batch_size": _BATCH}
    rows = {str(row): {"learning_rate": 0.001 * (1 + row)} for row in range(_ROWS)}
    seconds = list[float]()
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(2):
            began = time.perf_counter()
            table = {"settings": settings, "rows": rows}
            runner.table(table, _task(_Stream()), out=folder, backend="vmap", quiet=True)
            seconds.append(time.perf_counter() - began)
    return Row(f"restarting a finished table of {_ROWS} streamed rows / training", "s", *seconds[::-1])


def _repeated_calls() -> Row:
    resident = list[int]()
    for _ in range(_CALLS):
        _train(_task(_EXAMPLES, width=4), steps=2)
        resident.append(psutil.Process().memory_info().rss)
    _, second, *_, last = (max(part) / _MB for part in np.array_split(resident, 5))
    return Row(f"the process in the last fifth of {_CALLS} calls / the second", "MB", last, second)
