"""A training step makes no needless parameter copies, leaks no memory, and can be profiled."""

import functools
import gc
import gzip
import json
import re
import time
from collections.abc import Iterable, Iterator

import jax
import numpy as np
import pytest
from jax.stages import Compiled

import gossip_jax as gj
from gossip_jax._training.workers import Backend
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.presets import at_frequency
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.profiling import profile
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support import by_hand
from tests.support.hlo import turns
from tests.support.trainer import set_up

WIDTH, WORKERS = 416, 4  # a unique width, which gives a state above 4 MiB
BATCH, STEPS = 32, 2


@pytest.fixture(scope="module")
def dataset() -> data.Dataset:
    def examples(number: int) -> data.Examples:
        return data.Examples(np.zeros((number, 28, 28, 1), np.uint8), np.zeros(number, np.int32))

    train, scale = (
        examples(WORKERS * STEPS * BATCH + 1),
        {"mean": (by_hand.MEAN,), "std": (by_hand.STD,)},
    )
    return data.Images(train, examples(1), num_validation=1, num_classes=10, white=255, **scale)


def state_by_hand(backend: Backend):
    placement = gj.place(WORKERS, backend, devices=jax.devices()[:WORKERS])
    init = placement.map(lambda key: by_hand.init(key, 784, WIDTH, 10), in_axes=(None,))
    return placement, init(gj.keys.run_key(0))


@functools.cache
def copied_by_hand(backend: Backend) -> int:
    """The number of parameter copies in a hand-written step on a backend, with default compilation."""
    (placement, state), size = state_by_hand(backend), (WORKERS, STEPS * BATCH)
    shards = placement.scatter((np.zeros((*size, 28, 28, 1), np.uint8), np.zeros(size, np.int32)))
    epoch = by_hand.on_all_workers(by_hand.epoch(BATCH, STEPS), backend, WORKERS)
    return copies([epoch.lower(state, shards, gj.keys.run_key(0)).compile()])


def copies(programs: Iterable[Compiled]) -> int:
    """The maximum number of parameter-shaped copies in a step, silent or not."""
    shape = re.compile(rf"[fu]32\[({WORKERS},|1,)?(784|{WIDTH}),{WIDTH}\]")
    of_parameters = [
        [i for i in turn if shape.match(i.shape)] for one in programs for turn in turns(one.as_text())
    ]
    assert any(of_parameters), "the checker must see the parameters"
    return max(sum(i.opcode.startswith("copy") for i in turn) for turn in of_parameters)


# One of each kind that sends gradients, or the parameters from before the update. Mixing the updated
# parameters, or keeping more than one replica, needs copies.
LEAN = ["all_reduce", "elastic_gossip", "dpsgd", "push_sum"]


@pytest.mark.parametrize("protocol", LEAN)
@pytest.mark.parametrize("backend", ["pmap", "vmap"])
@pytest.mark.slow
def test_a_step_copies_parameters_no_more_often_than_a_hand_written_one(backend, protocol, dataset):
    settings = {"workers": WORKERS, "backend": backend, "width": WIDTH, "batch_size": WORKERS * BATCH}
    setup = set_up(Config(**settings, validation_examples=1, **at_frequency(protocol, 1 / 32)), dataset)
    # Under pmap both copy the two hidden matrices, but jax 0.12.2 avoids that in the hand-written step.
    most = max(copied_by_hand(backend), 2 if backend == "pmap" else 0)
    if backend == "vmap" and SPECS[protocol].averages_gradients:
        most = 3  # XLA computes the new momentum of the three matrices twice, from a copy of the old
    assert (
        copies(Loop(RunGroup([setup])).prepare([initial_progress(setup)])[2].programs.values()) <= most
    )


@pytest.mark.slow
def test_the_checker_detects_a_copy():
    """Returning a value along with its updated version forces one."""
    keep = jax.jit(lambda state: (state, jax.tree.map(jax.numpy.copy, state)))
    assert copies([keep.lower(state_by_hand("vmap")[1]).compile()]) > copied_by_hand("vmap")


@pytest.mark.slow
def test_memory_does_not_grow_over_a_run(shallow_mlp):
    setup = set_up(Config(width=16, epochs=6, p=0.5, backend="vmap"), datasets.load("digits"))
    sizes, earlier = [], {id(one): one for one in jax.live_arrays()}
    for progress, _ in loop.epochs_of_one(setup, initial_progress(setup)):
        jax.block_until_ready(progress.state)
        # XLA's thread may release the mean replica that it has scored only after the result is out.
        shapes = {leaf.shape[1:] for leaf in jax.tree.leaves(progress.state.params)}
        deadline = time.monotonic() + 60
        while progress.mean is None and any(
            one.shape in shapes for one in jax.live_arrays() if id(one) not in earlier
        ):
            assert time.monotonic() < deadline
            gc.collect()
        sizes.append(sum(array.nbytes for array in jax.live_arrays()))
    sizes[-1] -= gj.traffic.num_bytes(progress.mean.params)  # which is kept for the test set
    assert len(set(sizes[1:])) == 1, "live arrays are the same after every epoch"


@pytest.fixture
def named() -> Iterator[None]:
    """Keeps the tests' cache from returning a program whose operations have other names."""
    jax.config.update("jax_compilation_cache_include_metadata_in_key", True)
    yield
    jax.config.update("jax_compilation_cache_include_metadata_in_key", False)


@pytest.mark.slow
@pytest.mark.usefixtures("named", "shallow_mlp")
@pytest.mark.parametrize(
    ("settings", "exchange"),
    [
        ({"backend": "pmap", "p": 0.125}, r"exchange \d-\d(, \d-\d)*"),
        ({"backend": "vmap", "p": 0.125}, r"exchange \d-\d(, \d-\d)*"),
        ({"backend": "vmap", "protocol": "local_sgd", "period": 3}, "exchange of all workers"),
    ],
)
def test_a_profile_names_steps_and_exchanges(settings, exchange, tmp_path):
    setup = set_up(resolve(Config(width=16, **settings)), datasets.load("digits"))
    profile(setup, tmp_path)
    (path,) = tmp_path.rglob("perfetto_trace.json.gz")
    events = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
    names = [str(event.get("name")) for event in events]
    assert names.count("update") == 6
    assert names.count("silence") == 3
    assert sum(bool(re.fullmatch(exchange, name)) for name in names) == 3


@pytest.mark.usefixtures("named", "shallow_mlp")
@pytest.mark.slow
def test_operations_are_named_after_their_purpose():
    setup = set_up(Config(width=16, backend="pmap", p=0.125), datasets.load("digits"))
    program = Loop(RunGroup([setup])).prepare([initial_progress(setup)])[2].programs["steps"].as_text()
    scopes = set(re.findall(r"/(gradient|optimizer|exchange_\d-\d(?:_\d-\d)*)/", program))
    pairs = {f"exchange_{i}-{k}" for i in range(4) for k in range(i + 1, 4)}
    assert scopes == {"gradient", "optimizer"} | pairs
