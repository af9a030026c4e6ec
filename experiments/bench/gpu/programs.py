"""Compiles the project's programs from shapes alone, so the devices need hold no array."""

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled
from jaxtyping import PyTree

import gossip_jax as gj
from experiments import tables
from experiments.bench.gpu import arrays
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax.finetune.models import llama, nf4
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import LORA_TARGETS, FinetuneConfig
from gossip_jax.finetune.task import Finetuning
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.presets import at_frequency
from gossip_jax.runner.tasks.data import Dataset, Examples, Images
from gossip_jax.runner.trainer.compilation import compiler
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.resident import Indexed, Rows
from gossip_jax.runner.trainer.engine import SharedSettings
from gossip_jax.runner.trainer.programs.program import Program, traces_of
from gossip_jax.runner.trainer.steps.interface import Inputs
from gossip_jax.runner.trainer.update.optimizer import as_arguments
from gossip_jax.runner.trainer.update.step import FROZEN, Column, Shared, Tally
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import silent_round

_STEPS = 32  # in an epoch
THESIS_DATA = {"mnist": ((28, 28, 1), 51_200), "cifar10": ((32, 32, 3), 44_800)}
"""The shape of an image, and the number of those that are trained on."""

_SIDE = 4096  # of the matrices in `step`

_LLAMA = {
    "model_type": "llama",
    "vocab_size": 128_256,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131_072,
}
MODELS = {
    "Llama 1B": _LLAMA
    | {
        "hidden_size": 2048,
        "intermediate_size": 8192,
        "num_hidden_layers": 16,
        "tie_word_embeddings": True,
    },
    "Llama 8B": _LLAMA | {"hidden_size": 4096, "intermediate_size": 14_336, "num_hidden_layers": 32},
    "Gemma 3 1B": {
        "model_type": "gemma3_text",
        "vocab_size": 262_144,
        "hidden_size": 1152,
        "intermediate_size": 6912,
        "num_hidden_layers": 26,
        "num_attention_heads": 4,
        "num_key_value_heads": 1,
        "sliding_window": 512,
    },
}
"""The config.json of each model."""

Update = Literal["pairing", "4-bit", "sparse"]


class Built(NamedTuple):
    """Compiled programs, their memory on a GPU, and the bytes of one worker's trained parameters."""

    compiled: list[Compiled]
    memory: capacity.Memory
    replica_bytes: int

    @classmethod
    def of_one(cls, compiled: Compiled, replica_bytes: int) -> Built:
        """Describes a single program."""
        sizes = compiled.memory_analysis()
        assert sizes is not None
        held = sizes.argument_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes
        return cls([compiled], capacity.Memory(held, sizes.temp_size_in_bytes), replica_bytes)


def step(devices: Sequence[Any], optimizer: optax.GradientTransformation, layers: int) -> Built:
    """The README's step, with donation, for a perceptron of square layers."""

    def loss(params: PyTree, x: jax.Array) -> jax.Array:
        for matrix in params:
            x = jax.nn.relu(x @ matrix)
        return jnp.mean(x**2)

    def update(params: PyTree, state: PyTree, batch: jax.Array) -> PyTree:
        return gj.apply_gradients(optimizer, jax.grad(loss)(params, batch), state, params)

    placement = gj.place(len(devices), devices=devices)
    params = [jax.ShapeDtypeStruct((_SIDE, _SIDE), jnp.float32)] * layers
    batch = jax.ShapeDtypeStruct((256, _SIDE), jnp.float32)
    arguments = _stacked(placement, (params, jax.eval_shape(optimizer.init, params), batch))
    lowered = placement.map(update, donate_argnums=(0, 1)).lower(*arguments)
    return Built.of_one(lowered.compile(), traffic.num_bytes(params))


def update(devices: Sequence[Any], name: Update, shapes: arrays.Shapes) -> Built:
    """AdamW and a protocol for arrays of these shapes, with donation and without a gradient."""
    pairs, placement = gj.pairing(len(devices), 1.0, period=2), gj.place(len(devices), devices=devices)
    sparse = gj.compression.top_k(1 / 32, tile=64, values=gj.compression.quantise_std(2))
    protocol, schedule = {
        "pairing": (gj.elastic_gossip(0.5), pairs),
        "4-bit": (gj.elastic_gossip(0.5, wire_bits=4), pairs),
        "sparse": (gj.sparse_loco(sparse, 2), None),
    }[name]
    optimizer = gj.decentralise(optax.adamw(1e-3), protocol, schedule)
    params = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
    arguments = _stacked(placement, (params, jax.eval_shape(optimizer.init, params), params))
    mapped = placement.map(
        lambda p, s, g: gj.apply_gradients(optimizer, g, s, p), donate_argnums=(0, 1)
    )
    return Built.of_one(mapped.lower(*arguments).compile(), traffic.num_bytes(params))


def classifier(devices: Sequence[Any], model: str, protocol: str) -> Built:
    """The trainer's epoch for the thesis's MLP on MNIST, or for its ResNet-18 on CIFAR-10."""
    shape = (28, 28, 1) if model == "mlp" else (32, 32, 3)
    config = Config(
        model=model,
        augment=model != "mlp",
        workers=len(devices),
        batch_size=128,
        **at_frequency(protocol, 1 / _STEPS),
    )
    return _images(config, devices, shape, _STEPS * 128)


def thesis_row(devices: Sequence[Any], dataset: str, label: str) -> Built:
    """The trainer's steps for a row of the thesis, with all its training images on the devices."""
    table = tables.load(f"{dataset}_protocols")
    (row,), (shape, count) = table.select([label]), THESIS_DATA[dataset]
    return _images(row.config, devices[: row.config["workers"]], shape, count)


def _images(config: Config, devices: Sequence[Any], shape: tuple[int, ...], count: int) -> Built:
    size = count // len(devices)
    shard = Examples(np.zeros((size, *shape), np.uint8), np.zeros(size, np.int32))
    half = (0.5,) * shape[-1]
    dataset = Images(shard, shard, num_classes=10, white=255, mean=half, std=half)
    return _epoch(config, gj.place(len(devices), devices=devices), dataset, shard)


def finetuning(
    devices: Sequence[Any],
    model: str,
    batch_size: int,
    context: int,
    devices_per_worker: int = 1,
    lora_rank: int = FinetuneConfig.lora_rank,
    is_evaluation: bool = False,
    in_4_bits: bool = False,
) -> Built:
    """The trainer's epoch for `gossip-jax finetune` with DiLoCo, or its evaluation.

    `batch_size` is that of one worker. The pretrained weights are bfloat16, or `in_4_bits`.
    """
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(MODELS[model]), encoding="utf-8")
        base = Pretrained(folder)
    task = Finetuning(base, FinetuneConfig(context=context, lora_rank=lora_rank)).task()
    workers = len(devices) // devices_per_worker
    config = Config(
        task="finetune",
        task_object=task,
        workers=workers,
        devices_per_worker=devices_per_worker,
        batch_size=batch_size * workers,
        **at_frequency("diloco", 1 / _STEPS),
    )
    placement = gj.place(workers, devices=devices)
    if devices_per_worker > 1:
        grid = np.array(devices).reshape(workers, -1)
        mesh = Mesh(grid, ("workers", layout.FSDP_AXIS), axis_types=(AxisType.Auto,) * 2)
        placement = layout.ShardedPlacement(**vars(gj.place(workers, mesh=mesh)))
    weights = llama.weight_shapes(base.architecture)
    frozen = jax.tree.map(lambda leaf: _on(placement, leaf.shape, jnp.uint16, is_split=True), weights)
    for block in ("self_attn", "mlp") if in_4_bits else ():
        for name, module in frozen["layers"][block].items():
            if name in LORA_TARGETS:
                shape = module.pop("weight").shape
                layers, blocks = shape[0], nf4.num_blocks(shape[1:])
                module["codes"] = _on(
                    placement, (layers, blocks * nf4.BLOCK // 2), jnp.uint8, is_split=True
                )
                module["scales"] = _on(placement, (layers, blocks), jnp.float32, is_split=True)
    rows = batch_size if is_evaluation else _STEPS * batch_size
    shard = jax.ShapeDtypeStruct((rows, context + 1), jnp.int32)
    return _epoch(config, placement, Dataset(shard, shard), shard, frozen, is_evaluation)


def _epoch(
    config: Config,
    placement: gj.Placement,
    dataset: Dataset,
    shard: PyTree,
    frozen: PyTree = None,
    is_evaluation: bool = False,
) -> Built:
    config, key = resolve(config), keys.run_key(0)
    length = _STEPS if frozen else len(shard.label) * placement.num_workers // config["batch_size"]
    program = Program(config.compiled(), length, traces_of(config, dataset, {}), placement, frozen)
    rounds = jax.eval_shape(lambda: training.draw_rounds(config.draw, key, 1, length))
    if not config.spec.needs_schedule:
        rounds = jax.eval_shape(lambda step: silent_round(placement.num_workers, step), rounds.step)
    rounds, key, settings = _shared(placement, (rounds, key, as_arguments(config.traced)))
    common = {} if frozen is None else {FROZEN: frozen}
    state = program.worker_state
    states = _stacked(placement, state)
    if is_evaluation:
        score = placement.map(
            lambda params, model_state, examples, frozen: program.learner(frozen).score(
                params, model_state, examples
            ),
            in_axes=(0, 0, None, None),
        )
        compiled = score.lower(*states[:2], _shared(placement, shard), frozen).compile()
        return Built.of_one(compiled, traffic.num_bytes(state.params))
    size = config.training.batch_size // placement.num_workers
    batch = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((size, *leaf.shape[1:]), leaf.dtype), shard)
    launch, *_ = compiler.choose(
        SharedSettings.of(config), program, program.workload(batch), rounds, is_group=False
    )
    batches = jax.tree.map(lambda leaf: leaf.update(shape=(length, *leaf.shape)), batch)
    if launch.blocks.is_resident:
        rows = jax.eval_shape(lambda examples: Rows.of(examples, 1), shard)
        batches = Indexed(rows, jax.eval_shape(lambda: jnp.zeros((length, size), jnp.int32)))
    inputs = Inputs(_stacked(placement, batches), Shared(rounds, None, key, settings, common))
    tally = Tally(_stacked(placement, jax.ShapeDtypeStruct((len(Column),), jnp.float32)))
    steps = launch.implementation(program.step, placement, states, tally, inputs)
    assert steps.memory is not None
    return Built([*steps.programs.values()], steps.memory, traffic.num_bytes(state.params))


def _stacked(placement: gj.Placement, tree: PyTree) -> PyTree:
    return jax.tree.map(
        lambda leaf: _on(placement, leaf.shape, leaf.dtype, is_stacked=True, is_split=True), tree
    )


def _shared(placement: gj.Placement, tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: _on(placement, leaf.shape, leaf.dtype), tree)


def _on(
    placement: gj.Placement,
    shape: tuple[int, ...],
    dtype: jax.typing.DTypeLike,
    is_stacked: bool = False,
    is_split: bool = False,
) -> jax.ShapeDtypeStruct:
    """An array for each worker or for all, and with `is_split` sharded as FSDP shards it."""
    assert placement.mesh is not None
    spec = placement._spec(shape) if is_split and isinstance(placement, layout.ShardedPlacement) else ()
    if is_stacked:
        shape, spec = (placement.num_workers, *shape), (placement.mesh_axis, *spec)
    return jax.ShapeDtypeStruct(
        shape, dtype, sharding=NamedSharding(placement.mesh, PartitionSpec(*spec))
    )
