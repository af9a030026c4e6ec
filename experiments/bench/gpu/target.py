"""GPUs that XLA can compile for, though they are not there. Needs jax[cuda12] 0.12.1 or later."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple
from unittest import mock

import jax
from jax.experimental import topologies

COUNT = 8
Name = Literal["a100", "h100"]

_FLAGS = (
    "--xla_gpu_autotune_level=0",  # tuning runs kernels
    "--xla_gpu_enable_triton_gemm=false",  # untuned, they compile slowly; cuBLAS is called instead
    "--xla_gpu_disable_gpuasm_optimizations=true",  # saves time, and changes no figure
)


class _Model(NamedTuple):
    capability: str
    multiprocessors: int
    float_units: int  # in each multiprocessor
    shared_kib: int  # likewise
    cache_mib: int
    gigabytes_per_second: int
    gigahertz: float


_MODELS: dict[Name, _Model] = {
    "a100": _Model("major: 8", 108, 64, 164, 40, 2039, 1.41),
    "h100": _Model("major: 9 feature_extension: ACCELERATED_FEATURES", 132, 128, 228, 50, 3352, 1.98),
}


@contextlib.contextmanager
def described(name: Name) -> Iterator[list[Any]]:
    """Yields the devices. Enter it before JAX's first use.

    Arrays stay on the CPU, but code that asks for the platform traces what it would on a GPU.

    Raises:
      ValueError: JAX's CUDA plugin is missing or too old.
    """
    os.environ["JAX_SKIP_CUDA_CONSTRAINTS_CHECK"] = "1"  # that check needs a driver
    os.environ["XLA_FLAGS"] = " ".join((*_FLAGS, os.environ.get("XLA_FLAGS", "")))
    jax.config.update("jax_platforms", "cpu")
    try:
        topology = topologies.get_topology_desc(
            platform="cuda", target_config=_target_config(name), topology=f"1x1x{COUNT}"
        )
    except (RuntimeError, ValueError, NotImplementedError) as error:
        raise ValueError(
            f"compiling for GPUs needs jax[cuda12] 0.12.1 or later, which `make gpu-compile` installs; "
            f"JAX {jax.__version__} says: {error}"
        ) from error
    with mock.patch.object(jax, "default_backend", return_value="gpu"):
        yield topology.devices


def _target_config(name: Name) -> str:
    """XLA's `GpuTargetConfigProto` as text, for the model with 80 GB."""
    model = _MODELS[name]
    device = {
        "core_count": model.multiprocessors,
        "fpus_per_core": model.float_units,
        "clock_rate_ghz": model.gigahertz,
        "device_memory_size": 79 * 2**30,
        "memory_bandwidth": model.gigabytes_per_second * 10**9,
        "l2_cache_size": model.cache_mib * 2**20,
        "shared_memory_per_core": model.shared_kib * 1024,
        "shared_memory_per_block": 48 * 1024,
        "shared_memory_per_block_optin": (model.shared_kib - 1) * 1024,
        "threads_per_warp": 32,
        "threads_per_block_limit": 1024,
        "threads_per_core_limit": 2048,
        "registers_per_block_limit": 2**16,
        "registers_per_core_limit": 2**16,
        "block_dim_limit_x": 2**31 - 1,
        "block_dim_limit_y": 2**16 - 1,
        "block_dim_limit_z": 2**16 - 1,
    }
    fields = " ".join(f"{field}: {value}" for field, value in device.items())
    return (
        f'platform_name: "CUDA" device_description_str: "NVIDIA {name.upper()}" '
        "dnn_version_info { major: 9 minor: 10 } runtime_version { major: 12 minor: 9 } "
        f"gpu_device_info {{ cuda_compute_capability {{ {model.capability} }} {fields} }}"
    )
