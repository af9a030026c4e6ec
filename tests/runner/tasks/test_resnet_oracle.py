"""ResNet-18 trains as the same network made of PyTorch's layers does, from the same weights."""

import jax
import numpy as np
import optax
import pytest
from flax import traverse_util

from gossip_jax.runner.tasks.images.models import PreActResNet18

pytestmark = pytest.mark.slow
MODEL = PreActResNet18(num_classes=10, width=8)  # test_models.py checks the full width
RATE, MOMENTUM = 0.01, 0.9  # the thesis's


class TorchResNet:
    """The network in float64. `layers` has PyTorch's layers by the paths of Flax's."""

    def __init__(self, torch, params):
        self.torch, self.layers, self.values_per_channel = torch, {}, {}
        self.params = {}
        for path, value in traverse_util.flatten_dict(params).items():
            layer = self.layers.setdefault(path[:-1], self.make(path, value.shape))
            self.params[path] = layer.bias if path[-1] == "bias" else layer.weight
            self.params[path].data = torch.tensor(as_in_torch(value), dtype=torch.float64)

    def make(self, path, shape):
        nn = self.torch.nn
        if "BatchNorm" in path[-2]:
            return nn.BatchNorm2d(shape[0]).double()
        if "Dense" in path[-2]:
            return nn.Linear(8 * MODEL.width, 10)
        size, _, inputs, outputs = shape
        stride = 2 if outputs == 2 * inputs else 1
        return nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)

    def normed(self, x, *path):
        self.values_per_channel[path] = x[:, 0].numel()
        return self.layers[path](x).relu()

    def __call__(self, images):
        x = self.layers["Conv_0",](self.torch.tensor(images).permute(0, 3, 1, 2))
        for block in (f"PreActBlock_{index}" for index in range(8)):
            paths = sorted(path for path in self.layers if path[0] == block and "Conv" in path[1])
            *shortcut, first, second = map(self.layers.get, paths)
            out = self.normed(x, block, "BatchNorm_0")
            x = shortcut[0](out) if shortcut else x
            x = x + second(self.normed(first(out), block, "BatchNorm_1"))
        return self.layers["Dense_0",](x.mean((2, 3)))


def as_in_torch(value):
    return np.asarray(value).transpose({4: (3, 2, 0, 1), 2: (1, 0), 1: (0,)}[value.ndim])


def assert_close(ours, theirs, name):
    theirs = np.asarray(theirs)
    assert np.abs(np.asarray(ours) - theirs).max() <= 1e-8 * np.abs(theirs).max(), name


@jax.jit
def step(params, stats, images, labels):
    def loss(params):
        variables = {"params": params, "batch_stats": stats}
        logits, new = MODEL.apply(variables, images, train=True, mutable="batch_stats")
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        return losses.mean(), (logits, new["batch_stats"])

    return jax.grad(loss, has_aux=True)(params)


def initial_variables(rng, images):
    def draw(path, leaf):
        if path[-1].key == "kernel":
            return rng.normal(size=leaf.shape) * np.sqrt(2 / np.prod(leaf.shape[:-1]))
        is_one, is_trained = path[-1].key in ("scale", "var"), path[0].key == "params"
        return is_one + is_trained * rng.uniform(-0.5, 0.5, leaf.shape)

    shapes = jax.eval_shape(lambda: MODEL.init(jax.random.key(0), images, train=False))
    variables = jax.tree.map_with_path(draw, shapes)
    return variables["params"], variables["batch_stats"]


# In float32, a value that rounds to the other side of a ReLU's kink would change the gradients.
@jax.enable_x64(True)
@jax.numpy_dtype_promotion("standard")
def test_logits_gradients_and_batch_statistics_equal_pytorchs_over_three_steps(rng):
    torch = pytest.importorskip("torch", reason="needs the extra oracles")
    batches = [(rng.normal(size=(2, 10, 10, 3)), rng.integers(0, 10, 2)) for _ in range(3)]
    params, stats = initial_variables(rng, batches[0][0])
    theirs = TorchResNet(torch, params)
    their_optimizer = torch.optim.SGD(theirs.params.values(), RATE, MOMENTUM, nesterov=True)
    optimizer = optax.sgd(RATE, MOMENTUM, nesterov=True)
    state = optimizer.init(params)
    for steps, (images, labels) in enumerate(batches, 1):
        grads, (logits, stats) = step(params, stats, images, labels)
        their_optimizer.zero_grad()
        their_logits = theirs(images)
        torch.nn.functional.cross_entropy(their_logits, torch.tensor(labels)).backward()
        assert_close(logits, their_logits.detach(), "logits")
        for path, grad in traverse_util.flatten_dict(grads).items():
            assert_close(as_in_torch(grad), theirs.params[path].grad, path)
        for path, n in theirs.values_per_channel.items():
            ours, layer, initial = stats[path[0]][path[1]], theirs.layers[path], 0.9**steps
            assert_close(ours["mean"], layer.running_mean, path)
            # The one difference: PyTorch corrects each batch's variance by n / (n - 1).
            assert_close(initial + (ours["var"] - initial) * n / (n - 1), layer.running_var, path)
        updates, state = jax.jit(optimizer.update)(grads, state)
        params = jax.jit(optax.apply_updates)(params, updates)
        their_optimizer.step()
