"""Every protocol is exported, documented, and has an oracle."""

import dataclasses
import importlib
import inspect
import math
import pkgutil
import re
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest

import gossip_jax as gj
from gossip_jax import protocols
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import COMPRESSION
from gossip_jax.spec import Spec
from tests.support import cases
from tests.support.cases import CASES, constant_rate


def discovered() -> list[str]:
    """A protocol is a module of gossip_jax/protocols with a factory of its own name."""
    found = []
    for module in pkgutil.iter_modules(protocols.__path__):
        factory = getattr(
            importlib.import_module(f"{protocols.__name__}.{module.name}"), module.name, None
        )
        if factory is not None:
            found.append(module.name)
    return found


@pytest.fixture(params=discovered())
def protocol(request) -> str:
    return request.param


def test_protocols_are_found():
    assert {case.protocol for case in CASES} <= set(discovered())


def test_a_protocol_is_exported(protocol):
    assert protocol in gj.__all__
    module = importlib.import_module(f"{protocols.__name__}.{protocol}")
    assert getattr(gj, protocol) is getattr(module, protocol)
    table = (Path(__file__).parents[2] / "docs" / "protocols.md").read_text(encoding="utf-8")
    assert re.search(rf"^\| `{protocol}\b", table, re.MULTILINE), "docs/protocols.md has a table of all"


def test_a_protocol_is_registered_with_a_spec(protocol):
    spec = gj.protocols.SPECS[protocol]
    assert spec is importlib.import_module(f"{protocols.__name__}.{protocol}").SPEC
    assert spec.factory is getattr(gj, protocol)
    # Every argument but the axis must be an option, so that it is part of the compilation key. The
    # learning rate and the random key come from the run.
    given = {"axis_name", *(["learning_rate"] if spec.follows_learning_rate else [])}
    given |= {"key"} if spec.needs_key else set()
    arguments = set(inspect.signature(spec.make or spec.factory).parameters) - given
    if "options" in arguments:  # a DiLoCo passes them on to its factory and to its compressor
        passed = set(inspect.signature(spec.factory).parameters) - given - {"outer"}
        arguments = arguments - {"options"} | passed | {"compression"}
    if "compression" in arguments:  # the options of compressors, as **compression
        arguments = arguments - {"compression"} | {option.name for option in COMPRESSION}
    assert {option.name for option in spec.options} - {"delayed"} == arguments


GIVEN = {"alpha": 0.1, "period": 4, "start": 1, "global_period": 4, "gamma": 0.5, "gain": 0.1}
GIVEN |= {"compressor": gj.compression.identity(), "learning_rate": 0.1}


def test_a_protocol_initialises_on_any_parameters_that_optax_accepts():
    """Including a Python scalar among the parameters."""
    params = {"weights": jnp.ones(3), "scale": 1.0}
    for spec in SPECS.values():
        given = {
            name: GIVEN[name] for name in inspect.signature(spec.factory).parameters if name in GIVEN
        }
        gj.decentralise(optax.adam(0.1), spec.factory(**given)).init(params)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("protocol", sorted({*SPECS} - {"no_communication"}))
def test_a_protocol_communicates_over_the_given_axis(protocol):
    factory = SPECS[protocol].factory
    given = {name: GIVEN[name] for name in inspect.signature(factory).parameters if name in GIVEN}
    made, params = factory(**given, axis_name="here"), jnp.ones((2, 3))
    for one in [made, gj.delayed(made)] if SPECS[protocol].can_be_late else [made]:
        optimizer = gj.decentralise(optax.sgd(0.1), one, gj.schedules.static(gj.graphs.ring(2)))
        state = jax.vmap(optimizer.init)(params)
        jax.eval_shape(jax.vmap(optimizer.update, axis_name="here"), params, state, params)


@pytest.mark.parametrize("name", [name for name, spec in SPECS.items() if spec.needs_schedule])
def test_a_protocol_without_a_schedule_requires_a_round(name):
    """Otherwise it would silently train without communication."""
    spec = SPECS[name]
    options = {o.name: o.default_for(4) for o in spec.options if o.name != "delayed"} | constant_rate(
        spec
    )
    optimizer = gj.decentralise(optax.sgd(0.1), (spec.make or spec.factory)(**options))
    params = jnp.ones((4, 3))
    state = jax.vmap(optimizer.init)(params)
    with pytest.raises(ValueError, match="update needs round"):
        jax.vmap(optimizer.update, axis_name="workers")(params, state, params)


P, OF_ALL, SCALAR = 1024, 1536, 4  # bytes: of 256 parameters, of a mean over four workers, of a weight
TOP_K = 26 * 8  # a tenth of the entries, with their indices
SENT = {
    "no_communication": 0,
    "all_reduce": OF_ALL * 500,
    "elastic_gossip": P * 500,
    "corrected_gossip": P * 500,
    "gossiping_sgd": P * 500,
    "elastic_averaging": OF_ALL * 500,
    "dpsgd": 2 * P * 500,
    "push_sum": 2 * (P + SCALAR) * 500,
    "gosgd": (P + SCALAR) * 500,
    "local_sgd": OF_ALL * 500,
    "post_local_sgd": OF_ALL * 500,
    "gossip_pga": 2 * P * 500 + OF_ALL * 31,  # τ = 16
    "slowmo": OF_ALL * 10,  # τ = 48
    "diloco": OF_ALL * 5,  # τ = 100
    "streaming_diloco": OF_ALL * 5,
    "noloco": 2 * P * 10,  # τ = 50
    "sparse_loco": 3 * 8 * 8 * 33,  # a 32nd of the entries; τ = 15
    "quasi_global_momentum": 2 * P * 500,
    "gradient_tracking": 2 * 2 * P * 500,
    "exact_diffusion": 2 * P * 500,
    "choco": 2 * TOP_K * 500,
}
"""Per worker, for four workers and 500 steps, on a ring or in pairs, as in docs/protocols.md."""


@pytest.mark.slow_but_one
def test_traffic_is_counted_from_the_spec_alone(protocol):
    is_of_pairs = SPECS[protocol].rounds in ("peers", "pairs")
    draw = gj.pairing(4, 1.0) if is_of_pairs else gj.schedules.static(gj.graphs.ring(4))
    rounds = gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, 500)
    options = {
        o.name: o.default_for(4)
        for o in SPECS[protocol].options
        if o.kind is not float or not o.is_traced
    }
    sent = SPECS[protocol].count(rounds, jnp.zeros(256), **options).bytes_sent
    assert sent.tolist() == [SENT[protocol]] * 4


@pytest.mark.parametrize(
    ("name", "missing"),
    [
        ("local_sgd", "period"),
        ("diloco", "period"),
        ("gossip_pga", "global_period"),
        ("choco", "compressor"),
    ],
)
def test_counting_traffic_requires_the_protocols_options(name, missing):
    """The command-line defaults differ from those of `diloco()`."""
    rounds = gj.training.draw_rounds(gj.schedules.static(gj.graphs.ring(4)), gj.keys.run_key(0), 1, 500)
    with pytest.raises(ValueError, match=f"{name}: what it sends depends on {missing}, which must"):
        SPECS[name].count(rounds, jnp.zeros(256))


def test_counting_traffic_refuses_unknown_options():
    rounds = gj.training.draw_rounds(gj.schedules.static(gj.graphs.ring(4)), gj.keys.run_key(0), 1, 500)
    with pytest.raises(ValueError, match="gossip_pga has no option period; it has global_period, wire"):
        SPECS["gossip_pga"].count(rounds, jnp.zeros(256), period=8)


@pytest.mark.slow
def test_counted_traffic_follows_the_given_options():
    rounds = gj.training.draw_rounds(gj.schedules.static(gj.graphs.ring(4)), gj.keys.run_key(0), 1, 500)
    found = SPECS["choco"].count(
        rounds, jnp.zeros(256), compressor=gj.compression.top_k(0.1), gamma=0.2
    )
    assert found.busiest == SENT["choco"]
    rounds = gj.training.draw_rounds(gj.pairing(4, 1.0), gj.keys.run_key(0), 1, 500)
    assert SPECS["elastic_gossip"].count(rounds, jnp.zeros(256), alpha=0.5).busiest == P * 500


def test_step_dependent_traffic_is_counted_by_step():
    rounds = gj.training.draw_rounds(gj.schedules.static(gj.graphs.ring(4)), gj.keys.run_key(0), 1, 500)
    for name, given, times in (
        ("elastic_averaging", {"phase": "staggered", "period": 10}, 200),  # four turns in ten steps
        ("post_local_sgd", {"start": 100, "period": 10}, 100 + 40),
    ):
        assert SPECS[name].count(rounds, jnp.zeros(256), **given).busiest == OF_ALL * times


SIZES = {
    "f32": 4,
    "ui8": 1,
    "ui16": 2,
    "i32": 4,
    "ui32": 4,
}  # bytes, by HLO type name
SENDS = re.compile(
    r'stablehlo\.(collective_permute|all_reduce|all_gather|all_to_all)"\(.*?: \(tensor<([^>]*)>\) -> ',
    re.DOTALL,
)
REPLICAS = {
    "collective_permute": 1,
    "all_reduce": 2 * 3 / 4,
    "all_gather": 3,
    "all_to_all": 3 / 4,
}  # among four workers
AT_EACH = {"period": 1, "global_period": 1, "fragments": 1, "start": 1, "variant": "push", "alpha": 0.3}


@pytest.mark.slow_but_one
def test_counted_traffic_equals_the_bytes_that_the_program_sends(protocol):
    spec, draw, params = SPECS[protocol], gj.schedules.static(gj.graphs.ring(4)), jnp.zeros((4, 256))
    options = {o.name: AT_EACH.get(o.name, o.default_for(4)) for o in spec.options}
    # The program of a two-phase protocol contains both phases.
    rounds = gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, 1 + (protocol == "post_local_sgd"))
    for wire in ({}, {"wire_dtype": "bfloat16"}) if "wire_dtype" in options else ({},):
        given = options | wire
        assert spec.count(rounds, params[0], **given).busiest == sent(spec, draw, params, given)


def sent(
    spec: Spec, draw: gj.CommunicationSchedule, params: jax.Array, options: dict[str, Any]
) -> float:
    """Bytes sent per worker, read from the program of one step."""
    optimizer = spec.join(optax.sgd(0.1), **options, **constant_rate(spec))

    def update(gradient: Any, state: Any, params: Any, round: gj.Round) -> Any:
        return optimizer.update(gradient, state, params, round=round)

    state = jax.eval_shape(jax.vmap(optimizer.init), params)
    arguments = params, state, params, draw(gj.keys.run_key(0), 1)
    text = gj.place(4, "pmap").map(update, (0, 0, 0, None)).lower(*arguments).as_text()
    found = 0.0
    for kind, tensor in SENDS.findall(text):
        *shape, dtype = tensor.split("x")
        found += REPLICAS[kind] * SIZES[dtype] * math.prod(map(int, shape))
    return found


def test_protocols_have_distinct_labels():
    assert len({spec.label for spec in gj.protocols.SPECS.values()}) == len(discovered())


def test_a_spec_names_only_existing_arguments():
    spec = gj.protocols.SPECS["all_reduce"]
    with pytest.raises(ValueError, match="all_reduce has no argument 'alpha'; it has axis_name"):
        dataclasses.replace(spec, options=(gj.spec.moving_rate(0.5),))


def test_a_protocol_has_an_oracle_for_each_of_its_variants(protocol):
    rows = [case for case in CASES if case.protocol == protocol]
    later = [case for case in cases.TRAJECTORIES if case.protocol == protocol]
    choices = [
        option.kind.__args__
        for option in gj.protocols.SPECS[protocol].options
        if hasattr(option.kind, "__args__")
        and option.name not in ("wire_dtype", "compressor", "pattern")
    ]
    variants = len(choices[0]) if choices else 1
    assert len(rows) + len(later) >= variants
    for row in rows:
        assert isinstance(row.make(), optax.GradientTransformationExtraArgs)


def test_the_docstring_of_a_protocol_has_arguments_result_and_a_runnable_example(protocol):
    function = getattr(gj, protocol)
    documentation = inspect.getdoc(function) or ""
    sections = ["Returns:", "Examples:"]
    sections += ["Args:"] if inspect.signature(function).parameters else []
    for section in sections:
        assert f"\n{section}\n" in documentation
    assert re.search(r">>> optimizer = (optax\.chain|gj\.decentralise)\(", documentation)
    for argument in inspect.signature(function).parameters:
        assert f"  {argument}: " in documentation


def test_the_public_index_is_sorted_and_its_names_exist():
    assert gj.__all__ == sorted(gj.__all__)
    for name in gj.__all__:
        assert hasattr(gj, name)
