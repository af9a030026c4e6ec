"""What the documentation says is what the library computes, and what was measured."""

import contextlib
import io
import re
from pathlib import Path
from typing import Any, get_args

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import gossip_jax as gj
from gossip_jax import graphs
from gossip_jax.runner.config.schedules import GraphName
from gossip_jax.runner.sweep import table_file

DOCS = Path(__file__).parents[2] / "docs"
CHOOSING = (DOCS / "choosing.md").read_text(encoding="utf-8")
GRAPHS = (DOCS / "graphs.md").read_text(encoding="utf-8")
ROW = re.compile(
    r"\| ([a-z]+)(?:, k=(\d))?(, in turn)? \| (\d+) \| (\d+) \| ([\d.]+) \| (\d+) \| ([\d.]+) \|"
)
ROWS = ROW.findall(GRAPHS)


def numbers(text: str) -> set[str]:
    return set(re.findall(r"\d+(?:,\d{3})*(?:\.\d+)?", re.sub(r"\(.*?\.md.*?\)", "", text)))


@pytest.mark.parametrize("row", re.findall(r"^\| .*\.md.*\|$", CHOOSING, re.MULTILINE))
def test_what_is_quoted_of_measurements_is_what_their_source_says(row):
    measured = row.split("|")[3]
    for source in re.findall(r"\]\(([^)#]+)", measured):
        text = (DOCS / source).read_text(encoding="utf-8")
        assert numbers(measured) <= numbers(text)


def cells_of(text: str) -> list[list[str]]:
    """Return the cells of the rows of ``text`` that are named as the thesis names its rows."""
    rows = re.findall(r"^\| ([A-Z]{2}-.*) \|$", text, re.MULTILINE)
    return [[cell.strip() for cell in row.split("|")] for row in rows]


@pytest.fixture(scope="module")
def mnist_of_full_length():
    """Return the rows of the thesis's length in the results' first table of MNIST, by name."""
    text = (DOCS.parent / "results/mnist_protocols.md").read_text(encoding="utf-8")
    return {row[0]: row for row in cells_of(text.split("\n## ")[0]) if row[3] == "100"}


def test_the_table_of_the_thesis_is_that_of_the_results(mnist_of_full_length):
    expected = []
    for row in mnist_of_full_length.values():
        name, seeds = row[0], row[4]
        thesis, ours, thesis_mean, ours_mean, sent = (row[column] for column in (5, 6, 8, 9, 11))
        label = name if seeds == "1" else f"{name} (n = {seeds})"
        expected.append([label, thesis, ours.split()[0], thesis_mean, ours_mean.split()[0], sent])
    assert cells_of((DOCS / "thesis.md").read_text(encoding="utf-8")) == expected


@pytest.mark.parametrize("page", ["README.md", "docs/adopting.md"])
def test_an_accuracy_on_mnist_is_that_of_the_results(page, mnist_of_full_length):
    quoted = re.findall(r"\d\d\.\d\d(?=%)", (DOCS.parent / page).read_text(encoding="utf-8"))
    measured = " ".join(mnist_of_full_length["AR-4"] + mnist_of_full_length["EG-4-0.031"])
    assert quoted
    assert set(quoted) <= numbers(measured)


def test_the_table_has_all_families():
    named = {name for name in graphs.__all__ if callable(getattr(graphs, name)) and name.islower()}
    families = named - {
        "from_edges",
        "messages_per_worker",
        "rounds_to_consensus",
        "spectral_gap",
        "matcha",
    }
    assert {name for name, *_ in ROWS} == families == {*get_args(GraphName)}
    assert {workers for _, _, _, workers, *_ in ROWS} == {"16"}


@pytest.mark.parametrize(("name", "k", "turns", "workers", "routes", "gap", "rounds", "messages"), ROWS)
def test_a_row_of_the_table_is_what_the_library_computes(
    name, k, turns, workers, routes, gap, rounds, messages
):
    size, in_turn = int(workers), bool(turns)
    arguments = (4, 4) if name == "torus" else (size, int(k)) if k else (size,)
    graph = getattr(graphs, name)(*arguments)
    assert graph.num_routes == int(routes)
    assert graphs.spectral_gap(graph, in_turn) == pytest.approx(float(gap), abs=5e-4)
    assert graphs.rounds_to_consensus(graph, in_turn=in_turn) == int(rounds)
    assert graphs.messages_per_worker(graph, in_turn) == pytest.approx(float(messages), abs=5e-3)


def test_the_table_of_one_s_own_can_be_run():
    text = (DOCS / "comparing.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"```toml\n(.*?)```", text, flags=re.DOTALL)
    all_reduce, dpsgd, choco = table_file.parse("mine", example).rows
    assert [len(row.choices) for row in (all_reduce, dpsgd, choco)] == [3, 3, 9]


def test_the_example_prints_what_it_says():
    example, output = re.findall(r"```(?:python)?\n(.*?)```", GRAPHS, flags=re.DOTALL)
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        exec(compile(example, "docs/graphs.md", "exec"), {})
    assert printed.getvalue() == output


def test_rounds_that_are_counted_beforehand_are_those_of_the_run():
    text = (DOCS / "rounds.md").read_text(encoding="utf-8")
    example, output = re.findall(r"```(?:python)?\n(.*?)```", text, flags=re.DOTALL)
    printed, names = io.StringIO(), dict[str, Any]()
    with contextlib.redirect_stdout(printed):
        exec(compile(example, "docs/rounds.md", "exec"), names)
    assert printed.getvalue() == output

    def keep_peers(updates: Any, state: Any, params: Any = None, *, round: Any = None, **_: Any) -> Any:
        return updates, round.peer

    def told(_: Any) -> optax.GradientTransformationExtraArgs:
        nobody = jnp.zeros(8, jnp.int32)
        return optax.GradientTransformationExtraArgs(lambda params: nobody, keep_peers)

    optimizer = gj.decentralise(optax.identity(), told, names["draw"])

    def run(params: jax.Array) -> jax.Array:
        def update(state: Any, _: Any) -> Any:
            state = optimizer.update(params, state, params)[1]
            return state, state.inner

        return lax.scan(update, optimizer.init(params), length=1000)[1]

    peers = gj.place(8, "vmap").map(run)(jnp.zeros(8))
    assert (np.asarray(peers) == np.asarray(names["rounds"].peer)).all()
