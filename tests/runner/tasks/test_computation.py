"""The digests by which a run notices that an object from a cell was edited."""

import sys
import types

import pytest

from gossip_jax.runner import Config
from gossip_jax.runner.storage import inputs
from gossip_jax.runner.tasks import fingerprint

CELL = """
import flax.linen as nn, jax, jax.numpy as jnp, numpy as np, optax
from gossip_jax.runner import Dataset, Task

x = np.linspace(-1, 1, 96, dtype=np.float32).reshape(32, 3)
seen, options, scale = [], {"decay": 0.25}, np.ones((1, 4), np.float32)

class Base(nn.Module):
    def activate(self, h):
        return nn.relu(h)

class Model(Base):
    rate: float = 0.125

    @nn.compact
    def __call__(self, x):
        h = nn.Dense(4, kernel_init=nn.initializers.normal(0.5))(x)
        return (self.activate(h) * scale * self.rate).sum(-1)

@jax.custom_vjp
def passed(h):
    return h

passed.defvjp(lambda h: (h, None), lambda _, gradient: (2.0 * gradient,))

@jax.jit
def penalty(params):
    return options["decay"] * sum(jnp.sum(one**2) for one in jax.tree.leaves(params))

def loss(params, batch):
    seen.append(batch.shape)
    outputs = passed(model.apply(params, batch))
    return jnp.mean(jax.lax.cond(outputs[0] > 0, jnp.square, jnp.abs, outputs)) + penalty(params)

model = Model()
task = Task(
    data=Dataset(x, x[:8], num_validation=4),
    init=lambda key: model.init(key, x[:1]),
    loss=loss,
    score=lambda params, batch: {"loss": jnp.max(model.apply(params, batch))},
    labels=lambda examples: (examples[:, 0] > 0.5).astype(int),
    optimizer=lambda rate: optax.sgd(rate, 0.75),
    schedule=lambda step: jnp.where(step < 50, 0.1, 0.01),
)
"""
EDITS = {
    "a method of a base class": ("nn.relu", "nn.gelu"),
    "a field's default": ("0.125", "0.375"),
    "an initialiser": ("normal(0.5)", "normal(0.6)"),
    "an array, in place": ("model = Model()", "model = Model(); scale[0, 3] = 2"),
    "a dict that a jitted helper reads": ('"decay": 0.25', '"decay": 0.5'),
    "a custom derivative": ("2.0 * gradient", "3.0 * gradient"),
    "a branch": ("jnp.abs", "jnp.sin"),
    "the score": ("jnp.max", "jnp.min"),
    "the optimizer": ("0.75", "0.5"),
    "the schedule": ("< 50", "< 60"),
    "the labels": ("> 0.5", "> 0.25"),
    "the validation split": ("num_validation=4", "num_validation=8"),
}
NO_EDITS = {
    "the same cell": ("", ""),
    "a comment and a name": ("penalty", "regulariser"),
    "a log": ("= [], {", "= [1, 2], {"),
    "a print": ("    seen.append(batch.shape)", "    jax.debug.print('{}', batch)  # for now"),
}


def cell(text):
    exec(compile(text, "<cell>", "exec"), names := {"__name__": "__cell__"})
    return names


def digest(text):
    settings = {"task": "task", "task_object": cell(text)["task"], "shards": "by_label"}
    config = Config(**settings, batch_size=8).checked()
    return inputs.with_task_digest(config, config.load(), None).code()["task"]


@pytest.fixture(scope="module")
def unedited():
    return digest(CELL)


@pytest.mark.parametrize("name", EDITS | NO_EDITS)
@pytest.mark.slow_but_one
def test_a_task_has_another_digest_only_if_it_computes_something_else(name, unedited):
    old, new = (EDITS | NO_EDITS)[name]
    assert old in CELL
    assert (digest(CELL.replace(old, new)) != unedited) == (name in EDITS)


METHOD = """
import dataclasses, enum, helpers

class Kind(enum.Enum):
    PULL, PUSH = 1, 2

class Options:
    radius = 0.5

class Plain:
    pass

class Base:
    @staticmethod
    def clip(value):
        return min(value, 7)

@dataclasses.dataclass
class Rule(Base):
    kind: Kind = Kind.PULL

    def __call__(self):
        return self.clip(3) * Options.radius * plain.size * helpers.scale()

plain = Plain()
plain.size = 11
rule = Rule()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "edit",
    [("7", "8"), ("0.5", "0.6"), ("11", "12"), ("(3)", "(4)"), ("= Kind.PULL", "= Kind.PUSH"), None],
)
def test_the_digest_of_a_method_follows_a_users_classes_and_modules(edit, monkeypatch):
    helpers = types.ModuleType("helpers")
    for module in (helpers, types.ModuleType("__cell__")):
        monkeypatch.setitem(sys.modules, module.__name__, module)
    exec("def scale(): return 1", vars(helpers))
    before = fingerprint.of(cell(METHOD)["rule"])
    assert fingerprint.of(cell(METHOD)["rule"]) == before
    exec(f"def scale(): return {1 if edit else 2}", vars(helpers))
    assert fingerprint.of(cell(METHOD.replace(*edit or ("", "")))["rule"]) != before
