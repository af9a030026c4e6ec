"""A leaf's name in a checkpoint can be parsed back into its path."""

import dataclasses
from typing import NamedTuple

import jax
import pytest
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


@pytest.mark.parametrize("default", ["threefry2x32", "rbg"])
def test_a_random_key_keeps_its_generator_whatever_the_default(default):
    keys = [jax.random.key(1, impl=impl) for impl in ("threefry2x32", "unsafe_rbg", "rbg")]
    like = jax.eval_shape(lambda: keys)
    with jax.default_prng_impl(default):
        assert leaves.to_tree(leaves.to_host(keys), like) == keys
        with pytest.raises(ValueError, match=r"uint32\[2\] there, key<rbg>\[\] here"):
            leaves.to_tree(leaves.to_host(keys), like[::-1])
