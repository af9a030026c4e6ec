"""Mixing alone on a table's graphs agrees with their spectral gaps."""

import numpy as np
import pytest

from experiments import mixing, tables
from tests.support.table_text import parse_table

GRAPHS = {graph.name: graph for graph in mixing.of_table(tables.load("topologies"))}


def test_base_2_is_exact_after_nine_rounds_of_one_message_where_others_never_are():
    """Takezawa et al. (https://arxiv.org/abs/2305.11420): 25 workers."""
    exact = {name: graph.exact_after for name, graph in GRAPHS.items() if graph.exact_after}
    assert exact == {"base(25)": 9}
    assert GRAPHS["base(25)"].messages == 1
    assert GRAPHS["base(25)"].left[8] > 1e-3


@pytest.mark.parametrize("name", [name for name, graph in GRAPHS.items() if graph.bound])
def test_disagreement_shrinks_by_the_factor_of_the_spectral_gap(name):
    graph = GRAPHS[name]
    assert graph.measured == pytest.approx(graph.bound, rel=0.01)
    whole = np.arange(0, 41, graph.period)  # it bounds the disagreement after each period
    assert (graph.left[whole] <= graph.bound**whole * (1 + 1e-9)).all()


def test_the_figure_has_theory_beside_every_graph_that_only_approaches_the_mean():
    (panel,) = mixing.figure(list(GRAPHS.values())).chart.panels
    series = panel.series
    dashed = [line for line in series if line.dash == "--"]
    assert len(series) - len(dashed) == len(GRAPHS)
    assert len(dashed) == len(GRAPHS) - 1


def test_a_complete_graph_in_turn_is_mixed_as_it_is_trained():
    """Four workers in matchings, and not in single pairs: all agree after two rounds."""
    shared = 'title = "x"\ngroup = "g"\n[settings]\nprotocol = "dpsgd"\npeers = "graph"\n[rows]\n'
    lines = (
        'complete = { graph = "complete", routes = "in_turn" }',
        *(f'{name} = {{ graph = "{name}" }}' for name in ("ring", "star")),
        "alone = { workers = 1 }",  # with whom there is nothing to mix
    )
    graphs = mixing.of_table(parse_table("t", shared + "\n".join(lines)))
    assert len(graphs) == 3
    (complete,) = (graph for graph in graphs if graph.name.startswith("complete"))
    assert (complete.exact_after, complete.messages) == (2, 1)


def test_tables_that_do_not_compare_graphs_have_none():
    assert not mixing.of_table(tables.load("heterogeneous"))
