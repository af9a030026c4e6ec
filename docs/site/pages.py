"""The generated pages: one for each protocol and graph, and one of docstrings."""

import importlib
import inspect
import re
import typing
from collections.abc import Callable

import jax
import jax.numpy as jnp

import gossip_jax as gj
import pictures
import runs
from gossip_jax.graphs import measures
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.presets import at_frequency
from gossip_jax.runner.config.schedules import GraphName, make_graph
from gossip_jax.spec import Option, Spec

PROTOCOLS = {name: spec.label[0].upper() + spec.label[1:] for name, spec in SPECS.items()}
GRAPHS = {name: name for name in typing.get_args(GraphName)}

_ROUNDS = {
    "none": "none is needed.",
    "peers": "`uniform_peers` or `pairing`; on a graph, `round_robin` or `random_turn`.",
    "pairs": "`pairing(W, p=1, period=τ)`, with the protocol's τ.",
    "graph": "`static`, `round_robin` or `random_turn` on a graph, or `pairing`.",
    "fixed graph": "`static`, on a graph that never changes.",
}
_REPLICA = jax.ShapeDtypeStruct((1024, 1024), jnp.float32)
_UPDATES = 2048


def protocol(name: str) -> str:
    """Returns the page of a protocol."""
    spec = SPECS[name]
    module = importlib.import_module(spec.factory.__module__)
    first, _, equation = (inspect.getdoc(module) or "").partition("\n\n")
    return f"""# {PROTOCOLS[name]}

`gj.{name}`: {spec.summary}.

```text
{re.sub(",   +", "," + chr(10), equation)}
```

Here θ_i are the parameters of worker i, u_i is the update of its local optimizer, W is the number of
workers, and w_ik is the weight that worker i gives to what it receives from worker k.

{_scrolled(pictures.of_protocol(name))}

The picture shows eight workers, each with a loss of its own and noisy gradients. The cross marks the
optimum of their mean loss. {_often(spec)}

## When to use it

{spec.when} [Choosing a protocol](../choosing.md) compares all of them.

- **Communication schedule:** {_ROUNDS[spec.rounds]}
- **If a process is lost**, the run {"continues" if spec.survives_process_loss else "stops"}.
- **Memory:** {_state(spec)}

## Traffic

{_traffic(spec)}

This is what the busiest of eight workers sends, counted by `gj.traffic` for a matrix of 1024 x 1024
and averaged over {_UPDATES:,} steps, with the default options{_on_ring(spec)}.

## In Python

`gj.decentralise(optimizer, gj.{name}(...){"" if spec.rounds == "none" else ", schedule"})`
adds it to your optimizer, as [the tutorial](../tutorial.md) shows. In an `optax.chain` of your own,
`update` also takes `round=`.

::: {spec.factory.__module__}.{name}

The code is in [gossip_jax/protocols/{name}.py](../../gossip_jax/protocols/{name}.py){_source(first)}.

## On the command line

`gossip-jax train --protocol {name}` {_options(spec.options)}
"""


def _often(spec: Spec) -> str:
    """Says how often workers communicate in the picture."""
    if spec.name == "no_communication":
        return "Other pages show workers that communicate at about every eighth step."
    if at_frequency(spec.name, 1 / 8) == {"protocol": spec.name}:
        return "They communicate at every step."
    return "They communicate at about every eighth step."


def _source(first: str) -> str:
    """Returns the author, year and URL from the first line of a module."""
    _, has_source, rest = " ".join(first.split()).partition(" (")
    author, _, address = rest.partition("https://")
    if not has_source or not address:
        return ""
    return f"; the protocol is from {author.rstrip(', ')}, <https://{address.partition(')')[0]}>"


def _settings(spec: Spec, p: float) -> Resolved:
    return resolve(Config(workers=runs.WORKERS, **at_frequency(spec.name, p)))


def _state(spec: Spec) -> str:
    config = _settings(spec, 1 / 8)
    options = config.protocol_options | ({"learning_rate": 1.0} if spec.follows_learning_rate else {})
    joined = jax.eval_shape(
        spec.join(gj.protocols.no_communication.no_communication(), **options).init, _REPLICA
    )
    held = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(joined))
    copies = held / gj.traffic.num_bytes(_REPLICA)
    if copies < 0.01:
        return "it keeps no copy of the parameters."
    return (
        f"it keeps {copies:.3g} times the size of the parameters, in addition to the local optimizer."
    )


def _on_ring(spec: Spec) -> str:
    return ": all workers exchange with both neighbours on a ring" if "graph" in spec.rounds else ""


def _traffic(spec: Spec) -> str:
    found = {}
    for p in (1.0, 1 / 8, 1 / 32):
        config = _settings(spec, p)
        if spec.rounds == "graph":  # on the one that is the default, as the others
            config = resolve(Config(protocol=spec.name, workers=runs.WORKERS, period=round(1 / p)))
        draw, key = config.draw, gj.keys.run_key(0)
        rounds = jax.vmap(draw, (None, 0))(key, jnp.arange(1, _UPDATES + 1))
        sent = spec.count(rounds, _REPLICA, **config.protocol_options).busiest
        found[p] = sent / _UPDATES / gj.traffic.num_bytes(_REPLICA)
    all_reduce = 2 * (runs.WORKERS - 1) / runs.WORKERS
    rows = [
        f"| {called} | {found[p]:.3g} | {found[p] / all_reduce:.1%} |"
        for called, p in (("every step", 1.0), ("1 step in 8", 1 / 8), ("1 in 32", 1 / 32))
    ]
    if len(set(found.values())) == 1:
        rows = [f"| any rate | {found[1.0]:.3g} | {found[1.0] / all_reduce:.1%} |"]
    header = (
        "| workers communicate at | replicas sent a step | compared with All-reduce |\n"
        "| --- | ---: | ---: |\n"
    )
    return header + "\n".join(rows)


def _options(options: tuple[Option, ...]) -> str:
    if not options:
        return "has no further options."
    rows = []
    for option in options:
        choices = typing.get_args(option.kind)
        kind = " or ".join(f"`{choice}`" for choice in choices) or f"`{option.kind.__name__}`"
        default = option.shown or ("" if option.default is None else f"`{option.default}`")
        rows.append(f"| `--{option.name.replace('_', '-')}` | {kind} | {default} | {option.help} |")
    header = "takes these options:\n\n| option | value | default | |\n| --- | --- | --- | --- |\n"
    return header + "\n".join(rows)


def graph(name: str) -> str:
    """Returns the page of a family of graphs."""
    function: Callable[..., gj.Graph] = getattr(gj.graphs, name)
    made = make_graph(name, runs.WORKERS)
    mixing = measures.mixing_matrices(made)
    at_once = "of a round" if len(mixing) == 1 else f"of its {len(mixing)} turns together"
    return f"""# {name}

{(inspect.getdoc(function) or "").partition(chr(10) * 2)[0]}

<div markdown="1" style="display:flex;flex-wrap:wrap;gap:2em">
{pictures.graph(made)}
{pictures.matrix_of(name)}
</div>

The first picture shows who sends to whom among eight workers, the second one the mixing matrix
{at_once}: the stronger the color of a cell, the more the receiver takes over from the sender.

## How fast it mixes, and what it costs

{_measures(name)}

**Gap** says how fast the workers come to agree: with a gap of 1, they agree after a single
{"round" if len(mixing) == 1 else "period, in which every turn is used once"}.
**Rounds to 1%** is the number of rounds after which at most a hundredth of any disagreement is left.
**Messages** is how many replicas the busiest worker sends in a round.
[Rounds and graphs](../rounds.md#graphs) compares all of them.

{_scrolled(pictures.of_graph(name))}

The picture shows eight workers that use D-PSGD on this graph at every step, each with a loss of its
own and noisy gradients. The cross marks the optimum of their mean loss.

## In Python

::: {function.__module__}.{function.__name__}
"""


def _measures(name: str) -> str:
    rows = []
    for num_workers in (4, 8, 16, 32):
        made = make_graph(name, num_workers)
        rows.append(
            f"| {num_workers} | {made.num_routes} | {measures.spectral_gap(made):.3f} "
            f"| {measures.rounds_to_consensus(made)} | {measures.messages_per_worker(made):.3g} |"
        )
    header = "| W | routes | gap | rounds to 1% | messages |\n| ---: | ---: | ---: | ---: | ---: |\n"
    return header + "\n".join(rows)


_DOCUMENTED = {
    "Plain functions": "functional",
    "Optimizers": "decentralise apply_gradients DecentralisedState delayed InFlight stacked Protocol "
    "upgrade_state _training.migration.Unpickler",
    "Workers": "place Placement Mapped IdleDevicesWarning worker_index",
    "Rounds": "Round initiated in_contact mixing.mixing_matrix schedules",
    "Graphs": "graphs.Graph graphs.from_edges graphs.matcha graphs.spectral_gap "
    "graphs.rounds_to_consensus graphs.messages_per_worker",
    "Modules": (
        "metrics traffic training overlap compression absence health keys limits spec asynchronous"
    ),
    "Your own protocol": "exchange.mix mixing.graph_weights",
    "The trainer": "runner.tasks.task.Task runner.tasks.task.Stream runner.tasks.data.Dataset "
    "runner.tasks.metric.Metric runner.config.Config runner.api.train runner.api.FinishedRun "
    "runner.api.evaluate runner.api.load_model runner.api.load_dataset runner.table_api.table "
    "runner.table_api.load_results runner.report.table_results.TableResults "
    "runner.trainer.control.Measurement runner.trainer.control.consensus_control",
}


def docstrings() -> str:
    """Returns the page of docstrings. Protocols and graphs have their own."""
    parts = ["# Docstrings"]
    for title, names in _DOCUMENTED.items():
        parts += [f"## {title}", *(f"::: gossip_jax.{name}" for name in names.split())]
    return "\n\n".join(parts)


def _scrolled(drawn: str) -> str:
    """Puts a picture in a box that scrolls on narrow screens."""
    return f'<div style="overflow-x:auto">{drawn}</div>' if drawn.startswith("<svg") else drawn
