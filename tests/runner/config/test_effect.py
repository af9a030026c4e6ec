"""A setting takes effect or the run says that it does not, however the protocol was loaded."""

import functools
import io
import re
import tempfile
from typing import get_args

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import tomli_w
from rich.console import Console

from gossip_jax import runner
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax.protocols import SPECS
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import names_of
from gossip_jax.runner.config.resolution import resolve
from gossip_jax.runner.run import frontend
from gossip_jax.runner.trainer.checks import inspection
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.trainer.update.optimizer import make_optimizer
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log, redirected
from tests.support.table_text import parse_table

W, KEY = 4, keys.run_key(0)
PARAMS = {name: jax.ShapeDtypeStruct((256, 256), jnp.float32) for name in "abcd"}
OTHER = {"period": 8, "fragments": 2, "compressor": "random_k", "pattern": "sliced", "gamma": 0.0625}
OTHER |= {"wire_bits": 4}
CAPABILITIES = [
    "tolerates_dropout",
    "survives_process_loss",
    "can_overlap",
    "can_sample",
    "can_be_late",
]


@pytest.fixture(autouse=True)
def with_standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


def other_value(option):
    """Returns a valid value of an option that is not its default."""
    choices = [one for one in get_args(option.kind) if one != option.default]
    return OTHER.get(option.name) or [*choices, {bool: True, int: 2, float: 0.125}.get(option.kind)][0]


def configured(**settings):
    """Returns the checked settings and the warnings about them, or None and the error."""
    text = io.StringIO()
    try:
        with redirected(log, Console(file=text)):
            config = frontend.configure(Config(**settings, cache=False), pytest.fail)
        inspection.check_options(config, KEY)
    except ValueError as error:
        return None, str(error)
    return config, text.getvalue()


@functools.cache
def outline(config):
    """Returns what a protocol decides in a run beside its step."""
    sent = config.spec.count(rounds(config.draw), PARAMS, **config.protocol_options)
    return {
        "schedule": config.draw,
        "traffic": (sent.exchanges, sent.bytes_sent.tolist()),
        "capabilities": [getattr(config.spec, name) for name in CAPABILITIES],
    }


@functools.cache
def traced_step(config):
    optimizer = make_optimizer(config.compiled(), config.traced, 10, KEY)

    def step(params, round):
        return optimizer.update(params, optimizer.init(params), params, round=round)

    # Tracing takes time for each leaf, and only fragments need several.
    params = PARAMS if "streaming" in config["protocol"] else PARAMS["a"]
    traced = jax.make_jaxpr(step, axis_env=[("workers", W)])(
        params, jax.eval_shape(config.draw, KEY, 1)
    )
    return re.sub(r"0x[0-9a-f]+", "", str(traced)), [repr(one) for one in traced.consts]


def behave_alike(one, other):
    return outline(one) == outline(other) and traced_step(one) == traced_step(other)


@functools.cache
def rounds(draw):
    return jax.device_get(jax.jit(training.draw_rounds, static_argnums=(0, 3))(draw, KEY, 1, 100))


def options_of(spec):
    """Other values for all options that go together."""
    exclusive = {"wire_bits", "wire_dtype"} if spec.has("compressor") else {"wire_bits"}
    exclusive |= {"bits", "chunk", "tile", "value_bits", "pack_indices"}
    exclusive |= {"order"} if spec.can_be_late else set()
    options = {one.name: other_value(one) for one in spec.options if one.name not in exclusive}
    return options | ({"graph": "complete"} if spec.has("weights") else {})


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SPECS, key=lambda name: name != "noloco"))
def test_a_built_in_spec_loaded_as_an_own_one_gives_the_built_in_run(name):
    own = f"gossip_jax.protocols.{name}:SPEC"
    plain = {"gain": 0.01} if SPECS[name].has("gain") else {}  # only the built-in one derives it
    for settings in (plain, options_of(SPECS[name]) | {"warmup": 2}):
        text = tomli_w.dumps(
            {"settings": settings, "rows": {"A": {"protocol": name}, "B": {"protocol": own}}}
        )
        from_table = [(row.config, "".join(row.warnings)) for row in parse_table("t", text).rows]
        from_flags = [configured(protocol=one, **settings) for one in (name, own)]
        for config, said in (*from_flags, *from_table):
            assert not said
            assert behave_alike(config, from_flags[0][0])


@pytest.mark.slow_but_one
@pytest.mark.parametrize("name", sorted(SPECS, key=lambda name: name != "diloco"))
def test_a_built_in_factory_loaded_as_an_own_one_gets_each_option_or_names_it(name):
    own, settings = f"gossip_jax.protocols.{name}:{name}", options_of(SPECS[name])
    while (found := configured(protocol=own, **settings))[0] is None:
        del settings[next(one for one in settings if f"{flag(one)} must be left out" in found[1])]
    config, _ = found
    (line,) = factory_arguments.describe(config)
    if "compressor" in settings:
        assert f"compressor=random_k({settings.pop('fraction')}" in line
    for option in settings.keys() - {"compressor", "delayed", "graph"}:
        assert f"{option}={settings[option]!r}" in line
    assert config["delayed"] == SPECS[name].can_be_late
    assert config.spec.can_sample == SPECS[name].can_sample
    assert ("--peers graph" in line) == config.spec.needs_schedule


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SPECS, key=lambda name: name != "slowmo"))
def test_each_option_changes_what_a_protocol_does_or_is_named(name):
    every = {option.name: option for spec in SPECS.values() for option in spec.options}
    assert every.keys() == {*names_of("protocol")}
    for option in every.values():
        base = {"compressor": "quantise" if option.name == "bits" else "top_k"}
        base = base if SPECS[name].has("compressor") and option.name != "wire_dtype" else {}
        if (name, option.name) == ("choco", "compressor"):
            base["gamma"] = OTHER["gamma"]  # the default is refused with the other compressor
        changed, said = configured(protocol=name, **base | {option.name: other_value(option)})
        if not re.search(option.name.replace("_", "[-_]"), said):
            assert not behave_alike(changed, configured(protocol=name, **base)[0]), option.name


def task(scale=1.0):
    """Unequal sites, stacked layers and a model state, so that each setting has something to change."""
    x = np.random.default_rng(0).normal(size=(48, 2)).astype(np.float32)
    data = {"x": x, "site": np.repeat(np.arange(W), (4, 8, 16, 20))}

    def loss(params, batch, state):
        error = jnp.mean((params[None] - scale * batch["x"][:, :, None, None] - state) ** 2)
        return error, (state + batch["x"].mean()) / 2

    return Task(
        data=Dataset(data, data),
        init=lambda key: (jnp.arange(8.0).reshape(2, 2, 2), jnp.zeros(())),
        loss=loss,
        score=loss,
        labels=lambda batch: batch["site"],
        groups=lambda batch: batch["site"],
        stacked=lambda params: True,
    )


BASE = {"task": f"{__name__}:task", "protocol": "dpsgd", "epochs": 2, "batch_size": 8}
BASE |= {"learning_rate": 0.1, "backend": "vmap", "cache": False, "checkpoint_every": 0}
FEDAVG = {"protocol": "local_sgd", "period": 4, "shards": "by_group"}
IMAGES = {"task": None, "train_examples": 16, "epochs": 1, "width": 2, "protocol": "no_communication"}
CHANGES = {
    "dataset": ("quadratic", IMAGES),
    "task": (None, IMAGES | {"task": BASE["task"]}),
    "task_args": (("scale=2",), {}),
    "augment": (True, IMAGES),
    "validation_examples": (16, {}),
    "train_examples": (16, {}),
    "shards": ("by_label", {}),
    "dirichlet_alpha": (0.1, {"shards": "dirichlet"}),
    "width": (3, IMAGES),
    "dropout": (0.1, IMAGES),
    "dtype": ("bfloat16", IMAGES | {"width": 16}),
    "workers": (2, {}),
    "epochs": (3, {}),
    "steps": (3, {}),
    "total_examples": (24, {}),
    "batch_size": (4, {}),
    "aggregate_statistics": ("rank0", {}),
    "shuffle_intervals": (True, {"steps": 8, "eval_every": 8}),
    "seed": (1, {}),
    "optimizer": ("adam", {}),
    "optimizer_args": (("b1=0.5",), {"optimizer": "adam"}),
    "learning_rate": (0.05, {}),
    "momentum": (0.5, {}),
    "schedule": ("cosine", {}),
    "warmup": (3, {}),
    "decay_for": ("50%", {"schedule": "linear"}),
    "final_rate": (0.5, {"schedule": "linear"}),
    "halve_after": ((1,), {}),
    "tenth_after": ((1,), {}),
    "clip": (0.1, {}),
    "layerwise": (False, {"optimizer": "lamb"}),
    "protocol": ("no_communication", {}),
    "p": (0.9, {"peers": "uniform"}),
    "peers": ("uniform", {}),
    "graph": ("star", {}),
    "routes": ("in_turn", {}),
    "overlap": (1, FEDAVG),
    "balance": (True, FEDAVG),
    "shares": ((4, 4, 4, 1), FEDAVG),
    "worker_weights": ("examples", FEDAVG),
    "participation": (0.5, FEDAVG),
    "share_statistics": (True, FEDAVG),
    "protocol_args": (("part=1",), {"protocol": "tests.support.own_methods:mixing"}),
    "drop_rate": (0.5, {}),
    "pace": ((1, 1, 1, 2), {}),
}
"""For each setting: another value, and the settings under which it should matter."""

ONLY_NAMED = {"balance"}  # it compares processes, and there is one
EXEMPT = {
    "is tried in trainer/test_control.py": "controller target_distance byte_budget control_every",
    "is derived from a user's code": "task_info protocol_info",
    "must not change the model": "accumulate eval_every validate_every layer_metrics",
    "is set only by stored runs; see tests/runner/test_own_optimizer.py": "plain_task strict_task",
    "is set only by stored runs; see tests/runner/test_sources.py": "holds_out_tenth",
    "is derived from the length; see test_outer.py": "derived_defaults",
    "needs a stored run; see tests/runner/test_init_from.py": "init_from origin",
    "matters only if a worker diverges; see tests/runner/recovery": "on_nan",
    "makes the result depend on timing; see tests/runner/asynchronous": "asynchronous",
    "needs files; see tests/runner/tasks": ("image_size text_file text_encoding text_field reader"),
    "needs a model that is slow to compile; see tests/runner/tasks": (
        "model text_bytes context layers features"
    ),
}


@functools.cache
def outcome(config):
    with tempfile.TemporaryDirectory() as folder:
        run = runner.train(config=config.replace(out=f"{folder}/run"))
    return run.scores, run.record.result.consensus_distance


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(CHANGES, key=lambda name: name != "learning_rate"))
def test_each_other_setting_changes_the_result_or_is_named(name, compiled_once, capsys):
    value, context = CHANGES[name]
    changed = outcome(Config(**BASE | context | {name: value}))
    if name in ONLY_NAMED:
        assert f"warning: {name}={value}" in capsys.readouterr().out
    else:
        assert changed != outcome(Config(**BASE | context))


def test_every_setting_is_tried_or_exempt_with_a_reason():
    tried = {*CHANGES, *names_of("protocol")}
    assert {*names_of("result")} - tried == {*" ".join(EXEMPT.values()).split()}


@pytest.mark.parametrize("workers", [2, 54, 1024])
@pytest.mark.parametrize("peers", ["pairing", "uniform"])
def test_p_takes_effect_for_any_number_of_workers(peers, workers):
    def resolved(p):
        settings = {"workers": workers, "batch_size": workers, "peers": peers, "p": p}
        return resolve(Config(dataset="digits", protocol="corrected_gossip", **settings))

    assert "p" not in resolved(1 / 8).unused
    assert resolved("1/4,1/8@10").varies("p")
    assert resolved(1 / 8)["gain"] == pytest.approx(resolved(1 / 4)["gain"] / 2, rel=0.01)
