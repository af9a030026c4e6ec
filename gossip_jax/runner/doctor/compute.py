"""Checks and times matrix products and convolutions, which on a GPU need cuBLAS and cuDNN."""

import time

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner.trainer.group import ProcessGroup
from gossip_jax.runner.util.numerics import compute_type

KERNELS = ("matrix product", "convolution")
TOLERANCE = 0.02  # relative to the largest entry; bfloat16 has 8 significant bits

_CPU_SIDE, _ACCELERATOR_SIDE = 512, 4096  # of the matrices that are timed
_SECONDS = 1.0


def error_of(kernel: str) -> float:
    """Returns the largest relative error on this process's devices; NaN if a result holds NaN."""
    random = np.random.default_rng(0)
    if kernel == "convolution":
        inputs = random.normal(size=(4, 16, 12, 12)), random.normal(size=(16, 16, 3, 3))
        patches = np.lib.stride_tricks.sliding_window_view(inputs[0], (3, 3), axis=(2, 3))
        expected = np.einsum("nchwij,ocij->nohw", patches, inputs[1])
        function = jax.jit(lambda images, filters: jax.lax.conv(images, filters, (1, 1), "VALID"))
    else:
        inputs = random.normal(size=(2, 128, 128))
        expected, function = inputs[0] @ inputs[1], jnp.matmul
    found = [
        np.asarray(function(*(jax.device_put(one.astype(dtype), device) for one in inputs)))
        for device in jax.local_devices()
        for dtype in (jnp.float32, jnp.bfloat16)
    ]
    return float(np.abs(np.array(found, float) - expected).max() / np.abs(expected).max())


def speeds(group: ProcessGroup) -> list[float]:
    """Returns the FLOP/s of a device of each process, in the dtype that fine-tuning would take there.

    All devices work at once, as in training: they may share cores, and the slowest sets the pace.
    """
    side = _CPU_SIDE if jax.default_backend() == "cpu" else _ACCELERATOR_SIDE
    matrix = np.random.default_rng(0).random((side, side), np.float32).astype(compute_type("auto"))
    copies = [jax.device_put(matrix, device) for device in jax.local_devices()]
    jax.block_until_ready([one @ one for one in copies])
    group.barrier("the first matrix product")
    began, count = time.perf_counter(), 0
    while not count or time.perf_counter() - began < _SECONDS:
        jax.block_until_ready([one @ one for one in copies])
        count += 1
    return group.all_gather(2 * side**3 * count / (time.perf_counter() - began), "the speeds")
