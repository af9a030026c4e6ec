"""Image classifiers: the thesis's MLP and ResNet-18, and two models without batch statistics.

With non-IID data, batch statistics differ between workers, and averaging replicas does not correct
that. Decentralised methods are therefore usually compared on models without them.

A model computes in the dtype of its input. Its parameters and the statistics of its norms are float32.
The layers use `convolve` and `multiply` in place of the convolution and the matrix product of `lax`.
"""

import functools
from collections.abc import Callable

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax import Array
from jax.nn.initializers import Initializer

from gossip_jax._base.wire import at_least_float32
from gossip_jax.runner.tasks.images.convolution import convolve
from gossip_jax.runner.tasks.images.dense import multiply

_EVONORM_GROUPS = 32

_he_normal = nn.initializers.variance_scaling(2.0, "fan_in", "normal")
_uniform_by_fan_in = nn.initializers.variance_scaling(1 / 3, "fan_in", "uniform")  # ±1/√fan_in


class MLP(nn.Module):
    """Three hidden ReLU layers, each with `dropout`. The input's dropout rate is at most 0.2.

    Weights start He-normal (fan-in, not truncated), biases uniform(±1/√fan_in). With a width of 1024
    and MNIST's images it has 2,913,290 parameters.
    """

    num_classes: int
    width: int = 1024
    dropout: float = 0.5

    @nn.compact
    def __call__(self, images: Array, train: bool) -> Array:
        """Maps images [B, ...] to logits [B, num_classes]."""
        x = images.reshape(images.shape[0], -1)
        x = nn.Dropout(min(self.dropout, 0.2), deterministic=not train)(x)
        for _ in range(3):
            x = nn.relu(_dense(x, self.width))
            x = nn.Dropout(self.dropout, deterministic=not train)(x)
        return _dense(x, self.num_classes)


class PreActResNet18(nn.Module):
    """ResNet-18 for small images, where norm and ReLU come before each convolution of a block.

    By default, weights start He-normal (fan-in, not truncated) and the norms' scales at 1. The last
    layer's biases start uniform(±1/√fan_in). The running statistics, in the collection `batch_stats`,
    are local to each worker and have a momentum of 0.9. `width` is the number of channels of the first
    stage. With its default and CIFAR-10's images, the model has 11,171,146 parameters.

    References:
      He et al. (2016), Identity Mappings in Deep Residual Networks, https://arxiv.org/abs/1603.05027.
    """

    num_classes: int
    width: int = 64
    kernel_init: Initializer = _he_normal
    scale_init: Initializer = nn.initializers.ones

    @nn.compact
    def __call__(self, images: Array, train: bool) -> Array:
        """Maps images [B, height, width, channels] to logits [B, num_classes]."""
        preactivation = functools.partial(_batch_norm_relu, scale_init=self.scale_init)
        x = _conv(images, self.width, size=3, init=self.kernel_init)
        # There are four stages of two blocks. Only the first block of a stage may downsample.
        for width_factor, stride in ((1, 1), (2, 2), (4, 2), (8, 2)):
            features = width_factor * self.width
            for block_stride in (stride, 1):
                x = PreActBlock(features, block_stride, preactivation, self.kernel_init)(x, train)
        # He et al. have another norm and ReLU here. The thesis, like kuangliu's pytorch-cifar,
        # has none.
        return _dense(x.mean(axis=(1, 2)), self.num_classes, self.kernel_init)


class ResNet20(nn.Module):
    """ResNet-20 for small images, with EvoNorm-S0 before each convolution of a block.

    The authors of quasi-global momentum instead put EvoNorm after a block's first convolution, and a
    batch norm without running statistics after its second. With CIFAR-10's images it has 272,970
    parameters.

    References:
      He et al. (2016), Identity Mappings in Deep Residual Networks, https://arxiv.org/abs/1603.05027.
    """

    num_classes: int

    @nn.compact
    def __call__(self, images: Array, train: bool) -> Array:
        """Maps images [B, height, width, channels] to logits [B, num_classes]."""
        x = _conv(images, 16, size=3)
        for features, stride in ((16, 1), (32, 2), (64, 2)):
            for block_stride in (stride, 1, 1):
                x = PreActBlock(features, block_stride, _evonorm)(x, train)
        return _dense(_evonorm(x, train).mean(axis=(1, 2)), self.num_classes)


class VGG11(nn.Module):
    """VGG-11 for small images, without any norm, and with one dense layer at the end.

    With CIFAR-10's images it has 9,225,610 parameters. Smaller images are padded before pooling.

    References:
      Simonyan and Zisserman (2014), https://arxiv.org/abs/1409.1556.
    """

    num_classes: int

    @nn.compact
    def __call__(self, images: Array, train: bool) -> Array:
        """Maps images [B, height, width, channels] to logits [B, num_classes]."""
        x = images
        for stage in ((64,), (128,), (256, 256), (512, 512), (512, 512)):
            for features in stage:
                x = nn.relu(_conv(x, features, size=3, use_bias=True))
            x = nn.max_pool(x, (2, 2), strides=(2, 2), padding="SAME")
        return _dense(x.mean(axis=(1, 2)), self.num_classes)


class EvoNormS0(nn.Module):
    """Normalisation and activation in one, per image: x · sigmoid(v x) / std(x) · γ + β.

    The standard deviation is taken over each of 32 groups of channels (fewer if there are fewer
    channels).

    References:
      Liu et al. (2020), Evolving Normalization-Activation Layers, https://arxiv.org/abs/2004.02967.
    """

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """Maps [B, h, w, channels] to the same shape."""
        channels = x.shape[-1]
        dtype = x.dtype
        x = at_least_float32(x)
        v = self.param("v", nn.initializers.ones, (channels,))
        scale = self.param("scale", nn.initializers.ones, (channels,))
        bias = self.param("bias", nn.initializers.zeros, (channels,))
        num_groups = min(_EVONORM_GROUPS, channels)
        groups = x.reshape(*x.shape[:-1], num_groups, -1)  # [B, h, w, groups, channels of a group]
        deviation = jnp.sqrt(groups.var(axis=(1, 2, 4), keepdims=True) + 1e-5)
        v, scale, bias = (vector.reshape(1, 1, 1, channels) for vector in (v, scale, bias))
        normed = (groups / deviation).reshape(x.shape)
        return (normed * nn.sigmoid(v * x) * scale + bias).astype(dtype)


def _batch_norm_relu(x: Array, train: bool, scale_init: Initializer = nn.initializers.ones) -> Array:
    """Adds a batch norm to the calling module, and applies it and a ReLU.

    Unlike in PyTorch, the running variance has no factor n / (n - 1).
    """
    norm = nn.BatchNorm(
        use_running_average=not train, momentum=0.9, epsilon=1e-5, dtype=x.dtype, scale_init=scale_init
    )
    return nn.relu(norm(x))


def _evonorm(x: Array, train: bool) -> Array:
    """Applies EvoNorm-S0 as a block's `preactivation`. It has no statistics, so it ignores `train`."""
    return EvoNormS0()(x)


class PreActBlock(nn.Module):
    """Two 3 x 3 convolutions, each preceded by `preactivation` (by default, batch norm and ReLU).

    The shortcut is the input or, if the block changes the shape, a 1 x 1 convolution of the
    preactivated input.
    """

    features: int
    stride: int = 1
    preactivation: Callable[[Array, bool], Array] = _batch_norm_relu
    kernel_init: Initializer = _he_normal

    @nn.compact
    def __call__(self, x: Array, train: bool) -> Array:
        """Maps [B, h, w, channels] to [B, ⌈h / stride⌉, ⌈w / stride⌉, features]."""
        conv = functools.partial(_conv, features=self.features, init=self.kernel_init)
        activated = self.preactivation(x, train)
        shortcut = x
        if self.stride != 1 or x.shape[-1] != self.features:
            shortcut = conv(activated, size=1, stride=self.stride)
        out = conv(activated, size=3, stride=self.stride)
        out = conv(self.preactivation(out, train), size=3)
        return out + shortcut


def _conv(
    x: Array,
    features: int,
    size: int,
    stride: int = 1,
    use_bias: bool = False,
    init: Initializer = _he_normal,
) -> Array:
    # Symmetric padding, as in PyTorch: at stride 2, "SAME" would pad one side only.
    return nn.Conv(
        features,
        kernel_size=(size, size),
        strides=(stride, stride),
        padding=size // 2,
        use_bias=use_bias,
        dtype=x.dtype,
        kernel_init=init,
        conv_general_dilated=convolve,
    )(x)


def _dense(x: Array, features: int, init: Initializer = _he_normal) -> Array:
    """Applies a new dense layer, whose biases start uniform(±1/√fan_in), as in PyTorch."""
    bound = x.shape[-1] ** -0.5

    def uniform(key: Array, shape: tuple[int, ...], dtype: jax.typing.DTypeLike = jnp.float32) -> Array:
        return jax.random.uniform(key, shape, dtype, -bound, bound)

    layer = nn.Dense(features, dtype=x.dtype, kernel_init=init, bias_init=uniform, dot_general=multiply)
    return layer(x)


# The thesis kept the defaults of PyTorch 0.3.1, in which a batch norm's scale starts uniform(0, 1).
_thesis_resnet = functools.partial(
    PreActResNet18, kernel_init=_uniform_by_fan_in, scale_init=nn.initializers.uniform(1.0)
)

_IMAGE_MODELS = {
    "resnet18": PreActResNet18,
    "resnet18_narrow": functools.partial(PreActResNet18, width=16),
    "resnet18_thesis": _thesis_resnet,
    "resnet18_thesis_narrow": functools.partial(_thesis_resnet, width=16),
    "resnet20": ResNet20,
    "vgg11": VGG11,
}


def make_model(name: str, num_classes: int, width: int, dropout: float = MLP.dropout) -> nn.Module:
    """Returns a model by its value of `--model`. Only the MLP uses `width` and `dropout`."""
    return MLP(num_classes, width, dropout) if name == "mlp" else _IMAGE_MODELS[name](num_classes)
