"""What lets processes with other kernels communicate: products in a fixed order, and the comparison."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.trainer.programs import collectives
from gossip_jax.runner.trainer.tracing import products


@pytest.mark.slow_but_one
@pytest.mark.parametrize("subscripts", ["abc,acd->abd", "abc,dcb->ad", "abc,def->abcdef", "abc,abc->"])
def test_products_in_a_fixed_order_give_the_same_without_a_kernel(subscripts):
    rng = np.random.default_rng(0)
    sizes = dict(zip("abcdef", (2, 3, 4, 5, 1, 2), strict=True))
    names = subscripts.partition("->")[0].split(",")
    left, right = (rng.normal(size=[sizes[axis] for axis in axes]).astype("f") for axes in names)

    def product(left, right):
        return jax.lax.cond(left.sum() < 100, *[lambda: jnp.einsum(subscripts, left, right)] * 2)

    lowered = jax.jit(products.in_fixed_order(product)).lower(left, right)
    assert "dot_general" not in lowered.as_text()
    expected = np.einsum(subscripts, left, right)
    np.testing.assert_allclose(lowered.compile()(left, right), expected, atol=1e-5)


def test_the_order_of_collectives_is_read_without_the_kernels_between_them():
    text = """
      %all-reduce-start.1 = (f32[8]{0}, bf16[2,4]{1,0}) all-reduce-start(%a, %b), channel_id=1
      %gemm = f32[8,8]{1,0} fusion(%a, %all-reduce.2), kind=kCustom
      %all-reduce-done.1 = (f32[8]{0}, bf16[2,4]{1,0}) all-reduce-done(%all-reduce-start.1)
      ROOT %swap = u8[3]{0} collective-permute(%c), source_target_pairs={{0,1},{1,0}}
    """
    assert collectives.in_order(text) == [
        ("(f32[8]{0}, bf16[2,4]{1,0})", "all-reduce-start"),
        ("u8[3]{0}", "collective-permute"),
    ]
