"""A convolution whose gradients are fast on CPU, also inside `lax.scan`."""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax._base.axis import is_on_cpu
from gossip_jax.runner.tasks.images import winograd

_LAYOUT = ("NHWC", "HWIO", "NHWC")


def convolve(
    x: Array, kernel: Array, strides: Sequence[int], padding: Sequence[tuple[int, int]], **_: Any
) -> Array:
    """Replaces `jax.lax.conv_general_dilated` in `flax.linen.Conv`, without dilation and groups.

    JAX computes both gradients as convolutions with permuted dimension numbers. On CPU, transposing the
    operands instead saves a quarter of a ResNet's step. Inside a loop it saves nearly all: XLA's
    ConvCanonicalization pass skips loop bodies, which leaves naive nested loops.

    Args:
      x: images [B, height, width, channels].
      kernel: [height, width, channels, features].
      strides: for height and width.
      padding: (before, after), for height and width.
    """
    if not is_on_cpu():
        return lax.conv_general_dilated(x, kernel, strides, padding, dimension_numbers=_LAYOUT)
    strides, padding = tuple(strides), tuple((before, after) for before, after in padding)
    # Below these sizes, moving the data costs more than the multiplications that it saves.
    is_large = min(kernel.shape[2:]) >= 64 and x.size * kernel.shape[3] >= 2**25
    if max(strides) > 1 and (is_large or kernel.shape[:2] == (1, 1)):
        return _by_patches(x, kernel, strides, padding)
    is_usual = (kernel.shape[:2], strides, padding) == ((3, 3), (1, 1), ((1, 1), (1, 1)))
    has_tiles = min(x.shape[1:3]) >= 4 and x.shape[1] <= winograd.MOST_ROWS
    if is_large and is_usual and has_tiles and x.dtype == kernel.dtype == jnp.float32:
        return winograd.convolve(x, kernel)
    return _convolve(x, kernel, strides, padding)


def _by_patches(
    x: Array, kernel: Array, strides: Sequence[int], padding: Sequence[tuple[int, int]]
) -> Array:
    """One matrix product. The gradients of a strided convolution would multiply inserted zeros."""
    x = jnp.pad(x, [(0, 0), *padding, (0, 0)])
    (n, height, width, channels), (down, across) = x.shape, strides
    rows, columns = (height - kernel.shape[0]) // down + 1, (width - kernel.shape[1]) // across + 1
    # The gradient of each strided slice would be as large as the images. That of a phase is not.
    x = jnp.pad(x, [(0, 0), (0, -height % down), (0, -width % across), (0, 0)])
    x = x.reshape(n, x.shape[1] // down, down, -1, across, channels)
    phases = [jnp.unstack(one, axis=3) for one in jnp.unstack(x, axis=2)]
    windows = [
        phases[i % down][j % across][:, i // down :, j // across :][:, :rows, :columns]
        for i, j in np.ndindex(kernel.shape[:2])
    ]
    patches = jnp.concatenate(windows, -1)
    found = patches.reshape(-1, patches.shape[-1]) @ kernel.reshape(-1, kernel.shape[-1])
    return found.reshape(*patches.shape[:3], -1)


@functools.partial(jax.custom_vjp, nondiff_argnums=(2, 3))
def _convolve(x: Array, kernel: Array, strides: Any, padding: Any) -> Array:
    return _without_swap(x, kernel, strides, padding, (1, 1))


def _without_swap(
    x: Array,
    kernel: Array,
    strides: Sequence[int],
    padding: Sequence[tuple[int, int]],
    dilation: Sequence[int],
) -> Array:
    """Pads images that are smaller than the kernel. XLA would swap the two, and run naive loops."""
    if math.prod(x.shape[1:3]) < math.prod(kernel.shape[:2]):
        spatial = [(*ends, step - 1) for ends, step in zip(padding, dilation, strict=True)]
        x = lax.optimization_barrier(lax.pad(x, x.dtype.type(0), [(0, 0, 0), *spatial, (0, 0, 0)]))
        padding, dilation = [(0, 0)] * 2, (1, 1)
    return lax.conv_general_dilated(x, kernel, strides, padding, dilation, dimension_numbers=_LAYOUT)


def _forward(x: Array, kernel: Array, strides: Any, padding: Any) -> tuple[Array, Any]:
    return _convolve(x, kernel, strides, padding), (x, kernel)


def _backward(strides: Any, padding: Any, residuals: Any, out: Array) -> tuple[Array, Array]:
    x, kernel = residuals
    # For each spatial axis: the sizes of image, kernel and dilated output, and the leading padding.
    sizes = [
        (x.shape[axis], kernel.shape[axis - 1], (out.shape[axis] - 1) * stride + 1, before)
        for axis, stride, (before, _) in zip((1, 2), strides, padding, strict=True)
    ]
    pad_output = [
        (size - 1 - before, image - dilated + before) for image, size, dilated, before in sizes
    ]
    pad_images = [
        (before, size - 1 - image - before + dilated) for image, size, dilated, before in sizes
    ]
    # The image's gradient: convolve with the kernel, flipped and with its in and out channels swapped.
    flipped = lax.rev(kernel, (0, 1)).swapaxes(2, 3)
    image_gradient = _without_swap(out, flipped, (1, 1), pad_output, strides)
    # The kernel's gradient: swap the batch and channel axes, so that examples are summed over.
    kernel_gradient = lax.conv_general_dilated(
        x.transpose(3, 1, 2, 0),
        out.transpose(1, 2, 0, 3),
        (1, 1),
        pad_images,
        rhs_dilation=strides,
        dimension_numbers=_LAYOUT,
    )
    return image_gradient, kernel_gradient.transpose(1, 2, 0, 3)


_convolve.defvjp(_forward, _backward)
