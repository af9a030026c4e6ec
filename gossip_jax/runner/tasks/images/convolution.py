"""A convolution whose gradients are fast on CPU, also inside `lax.scan`.

Large layers use Winograd's F(4 x 4, 3 x 3), which needs a quarter of the multiplications.
An image is cut into 6 x 6 tiles, 4 apart. With the matrices below, a tile d and a kernel g give the
4 x 4 outputs Aᵀ [(G g Gᵀ) ⊙ (Bᵀ d B)] A. The sum over channels turns ⊙ into 36 matrix products.

References:
  Lavin and Gray (2016), Fast Algorithms for Convolutional Neural Networks,
  https://arxiv.org/abs/1509.09308.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import Float

from gossip_jax._base.axis import is_on_cpu

_LAYOUT = ("NHWC", "HWIO", "NHWC")

Padding = Sequence[tuple[int, int]]
Images = Float[Array, "n height width channels"]
Tiles = Float[Array, "36 tiles channels"]

_B_T = np.array(
    [
        [4, 0, -5, 0, 1, 0],
        [0, -4, -4, 1, 1, 0],
        [0, 4, -4, -1, 1, 0],
        [0, -2, -1, 2, 1, 0],
        [0, 2, -1, -2, 1, 0],
        [0, 4, 0, -5, 0, 1],
    ]
)
_G = np.array([[6, 0, 0], [-4, -4, -4], [-4, 4, -4], [1, 2, 4], [1, -2, 4], [0, 0, 24]]) / 24
_A_T = np.array([[1, 1, 1, 1, 1, 0], [0, 1, -1, 2, -2, 0], [0, 1, 1, 4, 4, 0], [0, 1, -1, 8, -8, 1]])
_A = np.pad(_A_T.T, [(0, 0), (1, 1)])  # A, padded to 6 x 6 so that it reads a tile's inner 4 x 4
# These apply G and Aᵀ to both axes of a flattened tile.
_KERNEL = np.kron(_G, _G).astype(np.float32)
_OUTPUT = np.kron(_A_T, _A_T).astype(np.float32)

_MAX_ROWS = 512  # `_tiles` takes time quadratic in the height; beyond this it saves nothing
_TILES_AT_ONCE = 128  # enough rows for fast products, and few enough to stay in the cache


def convolve(x: Array, kernel: Array, strides: Sequence[int], padding: Padding, **_: Any) -> Array:
    """Replaces `jax.lax.conv_general_dilated` in `flax.linen.Conv`, without dilation and groups.

    JAX computes both gradients as convolutions with permuted dimension numbers. On CPU, transposing the
    operands instead saves a quarter of a ResNet's step. Inside a loop it saves nearly all: XLA's
    ConvCanonicalization pass skips loop bodies, which leaves naive nested loops. Large layers are
    computed otherwise: plain 3 x 3 ones by Winograd's algorithm, and strided ones from patches.

    Args:
      x: images [B, height, width, channels].
      kernel: [height, width, channels, features].
      strides: for height and width.
      padding: (before, after), for height and width.
    """
    if not is_on_cpu():
        return lax.conv_general_dilated(x, kernel, strides, padding, dimension_numbers=_LAYOUT)
    strides = tuple(strides)
    padding = tuple((before, after) for before, after in padding)
    # Below these sizes, moving the data costs more than the multiplications that it saves.
    is_large = min(kernel.shape[2:]) >= 64 and x.size * kernel.shape[3] >= 2**25
    if max(strides) > 1 and (is_large or kernel.shape[:2] == (1, 1)):
        return _convolve_by_patches(x, kernel, strides, padding)
    is_plain_3x3 = kernel.shape[:2] == (3, 3) and strides == (1, 1) and padding == ((1, 1), (1, 1))
    has_tiles = min(x.shape[1:3]) >= 4 and x.shape[1] <= _MAX_ROWS
    if is_large and is_plain_3x3 and has_tiles and x.dtype == kernel.dtype == jnp.float32:
        return _winograd(x, kernel)
    return _convolve(x, kernel, strides, padding)


def _convolve_by_patches(x: Array, kernel: Array, strides: Sequence[int], padding: Padding) -> Array:
    """Convolves by one matrix product of the image patches with the kernel.

    The gradients of an ordinary strided convolution would multiply inserted zeros.
    """
    x = jnp.pad(x, [(0, 0), *padding, (0, 0)])
    n, height, width, channels = x.shape
    row_stride, column_stride = strides
    rows = (height - kernel.shape[0]) // row_stride + 1
    columns = (width - kernel.shape[1]) // column_stride + 1
    # A phase holds the pixels whose row and column have the same remainders modulo the strides. The
    # gradient of each strided slice would be as large as the images, but that of a phase is smaller.
    # Here and below, `-a % b` is the padding that makes a divisible by b.
    x = jnp.pad(x, [(0, 0), (0, -height % row_stride), (0, -width % column_stride), (0, 0)])
    x = x.reshape(n, x.shape[1] // row_stride, row_stride, -1, column_stride, channels)
    phases = [jnp.unstack(row_phase, axis=3) for row_phase in jnp.unstack(x, axis=2)]
    windows = []
    for i, j in np.ndindex(kernel.shape[:2]):
        phase = phases[i % row_stride][j % column_stride]
        shifted = phase[:, i // row_stride :, j // column_stride :]
        windows.append(shifted[:, :rows, :columns])
    patches = jnp.concatenate(windows, -1)
    outputs = patches.reshape(-1, patches.shape[-1]) @ kernel.reshape(-1, kernel.shape[-1])
    return outputs.reshape(*patches.shape[:3], -1)


@functools.partial(jax.custom_vjp, nondiff_argnums=(2, 3))
def _convolve(x: Array, kernel: Array, strides: Sequence[int], padding: Padding) -> Array:
    """Convolves images with a kernel, in the shapes of `convolve`, with gradients by `_backward`."""
    return _without_swap(x, kernel, strides, padding, (1, 1))


def _without_swap(
    x: Array, kernel: Array, strides: Sequence[int], padding: Padding, dilation: Sequence[int]
) -> Array:
    """Convolves, but first pads images that are smaller than the kernel.

    XLA would otherwise swap the images with the kernel, and run naive loops. `dilation` is that of the
    images: it puts `dilation - 1` zeros between neighbouring pixels.
    """
    if math.prod(x.shape[1:3]) < math.prod(kernel.shape[:2]):
        spatial = [(*ends, step - 1) for ends, step in zip(padding, dilation, strict=True)]
        x = lax.optimization_barrier(lax.pad(x, x.dtype.type(0), [(0, 0, 0), *spatial, (0, 0, 0)]))
        padding = [(0, 0)] * 2
        dilation = (1, 1)
    return lax.conv_general_dilated(x, kernel, strides, padding, dilation, dimension_numbers=_LAYOUT)


def _forward(x: Array, kernel: Array, strides: Any, padding: Any) -> tuple[Array, Any]:
    return _convolve(x, kernel, strides, padding), (x, kernel)


def _backward(strides: Any, padding: Any, residuals: Any, cotangent: Array) -> tuple[Array, Array]:
    """Returns the gradients of the images and of the kernel, as convolutions in the usual layout."""
    x, kernel = residuals
    # These paddings give the two convolutions below the sizes of the images and of the kernel.
    cotangent_padding = []
    image_padding = []
    for axis, stride, (before, _) in zip((1, 2), strides, padding, strict=True):
        image_size = x.shape[axis]
        kernel_size = kernel.shape[axis - 1]
        dilated_size = (cotangent.shape[axis] - 1) * stride + 1
        cotangent_padding.append((kernel_size - 1 - before, image_size - dilated_size + before))
        image_padding.append((before, kernel_size - 1 - image_size - before + dilated_size))
    # The image's gradient: convolve with the kernel, flipped and with its in and out channels swapped.
    flipped = lax.rev(kernel, (0, 1)).swapaxes(2, 3)
    image_gradient = _without_swap(cotangent, flipped, (1, 1), cotangent_padding, strides)
    # The kernel's gradient: swap the batch and channel axes, so that examples are summed over.
    kernel_gradient = lax.conv_general_dilated(
        x.transpose(3, 1, 2, 0),
        cotangent.transpose(1, 2, 0, 3),
        (1, 1),
        image_padding,
        rhs_dilation=strides,
        dimension_numbers=_LAYOUT,
    )
    return image_gradient, kernel_gradient.transpose(1, 2, 0, 3)


_convolve.defvjp(_forward, _backward)


@jax.custom_vjp
def _winograd(x: Images, kernel: Float[Array, "3 3 channels features"]) -> Images:
    """Convolves float32 images with stride 1 and padding 1."""
    weights = _transformed(_KERNEL, kernel)
    outputs = lax.map(
        lambda part: _output_images(_tiles(_B_T, part) @ weights, part.shape), _split_batch(x)
    )
    return _join_batch(outputs, x.shape)


def _winograd_backward(residuals: tuple[Images, Array], cotangent: Images) -> tuple[Images, Array]:
    """Returns the gradients of the images and of the kernel, which share the tiles of the cotangent.

    The images' gradient is the convolution of the cotangent with the flipped kernel. The flipped
    kernel's gradient is the one that this convolution would have if the images were its cotangent.
    In the einsums, p is one of a tile's 36 positions, t a tile, c a channel and k a feature.
    """
    x, kernel = residuals
    # Reversing the kernel's 9 positions flips it. The same reversal below flips its gradient back.
    weights = _transformed(_KERNEL.reshape(36, 9)[:, ::-1], kernel)

    def add_part(total: Array, parts: tuple[Images, Images]) -> tuple[Array, Images]:
        images, cotangent_part = parts
        tiles = _tiles(_B_T, cotangent_part)
        total += jnp.einsum("ptc,ptk->pck", _tiles(_A, images), tiles)
        return total, _output_images(jnp.einsum("ptk,pck->ptc", tiles, weights), images.shape)

    # With `zeros_like`, the initial total varies over the same mesh axes as the cotangent.
    zeros = jnp.zeros_like(cotangent, shape=weights.shape)
    total, image_gradient_parts = lax.scan(add_part, zeros, (_split_batch(x), _split_batch(cotangent)))
    image_gradient = _join_batch(image_gradient_parts, x.shape)
    kernel_gradient = _transformed(_KERNEL.T[::-1], total).reshape(kernel.shape)
    return image_gradient, kernel_gradient


_winograd.defvjp(lambda x, kernel: (_winograd(x, kernel), (x, kernel)), _winograd_backward)


def _split_batch(x: Images) -> Float[Array, "parts n height width channels"]:
    """Splits the batch into equal parts. Zeros fill the last part, and the last tile of each side."""
    n, height, width, _ = x.shape
    num_tiles = n * math.ceil(height / 4) * math.ceil(width / 4)
    num_parts = min(max(num_tiles // _TILES_AT_ONCE, 1), n)
    x = jnp.pad(x, [(0, -n % num_parts), (0, -height % 4), (0, -width % 4), (0, 0)])
    return x.reshape(num_parts, -1, *x.shape[1:])


def _join_batch(parts: Array, shape: tuple[int, ...]) -> Images:
    """Inverts `_split_batch`."""
    return parts.reshape(-1, *parts.shape[2:])[: shape[0], : shape[1], : shape[2]]


def _transformed(matrix: np.ndarray, x: Array) -> Array:
    """Applies a matrix [m, k] to the k entries in the leading axes of x [..., a, b]: [m, a, b]."""
    return jnp.matmul(matrix, x.reshape(matrix.shape[1], -1)).reshape(-1, *x.shape[-2:])


def _tiles(matrix: np.ndarray, x: Images) -> Tiles:
    """Returns M d Mᵀ for the 6 x 6 `matrix` M and each tile d, ordered by image, row and column.

    M is applied down the columns by a product, which reads the images in order and needs no padding,
    and along the rows by a sum, which also moves each tile's entries to the leading axis.
    """
    n, height, width, channels = x.shape
    matrix = matrix.astype(np.float32)
    # A band [6, height] applies M to the image rows from top - 1 to top + 4, one row of tiles. The cut
    # drops the factors of the rows -1 and `height`, which are the zero padding.
    bands = [np.pad(matrix, [(0, 0), (top, height - 4 - top)])[:, 1:-1] for top in range(0, height, 4)]
    vertical_transform = np.stack(bands, axis=1).reshape(-1, height)
    x = jnp.broadcast_to(vertical_transform, (n, *vertical_transform.shape)) @ x.reshape(n, height, -1)
    x = x.reshape(n, 6, height // 4, width // 4, 4, channels).swapaxes(0, 1)[:, None]
    # x is now [M's row, 1, image, tile row, tile column, column in the tile, channel].
    # A tile has four inner columns, and takes its first and last column from the neighbouring tiles.
    inner = jnp.unstack(x, axis=5)
    columns = zip(matrix.T, [_shifted(inner[3], 1), *inner, _shifted(inner[0], -1)], strict=True)
    terms = [factors.reshape(1, 6, 1, 1, 1, 1) * column for factors, column in columns if factors.any()]
    return functools.reduce(jnp.add, terms).reshape(36, -1, channels)


def _shifted(x: Float[Array, "... tiles channels"], by: int) -> Array:
    """Moves values to the next tile (`by` is 1) or to the previous one (-1). Zeros fill the gap."""
    unpadded = [(0, 0, 0)] * (x.ndim - 2)
    return lax.pad(x, np.float32(0), [*unpadded, (by, -by, 0), (0, 0, 0)])


def _output_images(tiles: Tiles, shape: tuple[int, ...]) -> Images:
    """Returns Aᵀ m A for each tile m, joined into images with the first three sizes of `shape`."""
    n, height, width, _ = shape
    outputs = _transformed(_OUTPUT, tiles).reshape(4, 4, n, height // 4, width // 4, -1)
    return outputs.transpose(2, 3, 0, 4, 1, 5).reshape(n, height, width, -1)
