"""A leaf's name in a checkpoint can be parsed back into its path."""

import dataclasses
from typing import NamedTuple

import jax
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_jax.runner.storage import leaves

TREES = st.recursive(
    st.integers(),
    lambda trees: (
        st.lists(trees, min_size=1, max_size=3)
        | st.dictionaries(st.text("a.[]'\"\\\n0α", max_size=4), trees, min_size=1, max_size=3)
    ),
    max_leaves=6,
)


@settings(derandomize=True, database=None, deadline=None, max_examples=60)
@given(TREES)
def test_dicts_and_lists_are_rebuilt_from_names(tree):
    by_path = {leaves.path_of(name): leaf for name, leaf in leaves.by_name(tree).items()}
    assert leaves.nested(by_path) == tree


class Pair(NamedTuple):
    first: object


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Layer:
    weight: object


def test_fields_and_flat_indices_are_path_entries():
    opaque = jax.tree_util.Partial(print, 1.0)  # a node without names for its children
    (name,) = leaves.by_name(Pair({3: Layer(opaque)}))
    assert leaves.path_of(name) == ("first", 3, "weight", 0, 0)
