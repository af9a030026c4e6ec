"""The digest of JAX code covers what any device would compute, and no logging."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.experimental import io_callback, pallas
from jax.experimental.buffer_callback import buffer_callback
from jax.extend.core import Primitive
from jax.interpreters import mlir

from gossip_jax.runner.trainer.tracing.lowering import INCOMPLETE, digest_program
from gossip_jax.runner.trainer.tracing.traces import Trace

X = jax.ShapeDtypeStruct((4,), jnp.float32)
TABLE = np.arange(400, dtype=np.float32)


def digest(function, argument=X):
    return digest_program(lambda: Trace(function, argument))


def differ(*digests):
    return len({*digests}) == len(digests) and not any(INCOMPLETE in one for one in digests)


LOGGERS = {
    "print": lambda x: jax.debug.print("{}", jnp.max(x) * TABLE),
    "ordered print": lambda x: jax.debug.print("{}", x, ordered=True),
    "callback": lambda x: jax.debug.callback(print, x),
    "under cond": lambda x: lax.cond(jnp.isnan(x).any(), lambda: jax.debug.print("NaN"), lambda: None),
    "io_callback": lambda x: io_callback(print, None, lax.stop_gradient(x)),
    "unused result": lambda x: io_callback(np.sin, X, lax.stop_gradient(x), ordered=True),
}


@pytest.mark.parametrize("name", LOGGERS)
def test_logging_is_no_part_of_a_gradient(name):
    def gradient(log):
        def layer(x, _):
            log(x)
            return jnp.sin(x), None

        def loss(x):
            log(x)
            return jax.jit(lambda x: lax.scan(layer, x, length=2)[0])(x).sum()

        return jax.value_and_grad(loss)

    assert digest(gradient(LOGGERS[name])) == digest(gradient(lambda x: None)) != INCOMPLETE


@pytest.mark.parametrize(
    "around",
    [
        jax.checkpoint,
        jax.custom_jvp,
        lambda body: lambda x: lax.while_loop(lambda x: x[0] < 1, body, x),
        lambda body: lambda x: lax.cond(x[0] < 1, body, jnp.cos, x),
    ],
    ids=["checkpoint", "custom_jvp", "while_loop", "cond"],
)
def test_logging_is_no_part_of_an_inner_function(around):
    def logged(x):
        jax.debug.print("{}", x.sum())
        return jnp.exp(x)

    def function(body):
        wrapped = around(body)
        if isinstance(wrapped, jax.custom_jvp):
            wrapped.defjvp(lambda primals, tangents: (body(*primals), *tangents))
        return wrapped

    assert digest(function(logged)) == digest(function(lambda x: jnp.exp(x))) != INCOMPLETE


def _on_host(context, x):
    results, *_ = mlir.emit_python_callback(
        context, lambda x: (x,), None, [x], context.avals_in, context.avals_out, has_side_effect=False
    )
    return results


ON_HOST = Primitive("on_host")
ON_HOST.def_abstract_eval(lambda x: x)
mlir.register_lowering(ON_HOST, _on_host)

CALLBACKS = {
    "pure": lambda x: jax.pure_callback(np.sin, X, x),
    "io": lambda x: io_callback(np.sin, X, x),
    "buffer": buffer_callback(lambda context, out, x: None, X),
    "of a primitive": ON_HOST.bind,
}


@pytest.mark.parametrize("name", CALLBACKS)
def test_only_the_code_around_a_callback_whose_result_is_used_counts(name):
    call = CALLBACKS[name]
    found = [
        digest(lambda x: call(x)),
        digest(lambda x: 2 * call(x)),
        digest(lambda x: call(2 * x)),
        digest(lambda x: lax.platform_dependent(x, cpu=jnp.sin, default=call)),
    ]
    assert all(one.startswith(INCOMPLETE) for one in found)
    assert differ("", *(one.removeprefix(INCOMPLETE) for one in found))


def test_the_function_of_a_callback_does_not_count():
    assert digest(lambda x: jax.pure_callback(np.cos, X, x)) == digest(CALLBACKS["pure"])


def test_code_that_cannot_be_lowered_has_no_digest():
    unknown = Primitive("unknown")
    unknown.def_abstract_eval(lambda x: x)
    assert digest(unknown.bind) == INCOMPLETE


@pytest.mark.slow
def test_the_branches_for_all_devices_count():
    def gradient(**branches):
        chosen = jax.jit(lambda x: lax.platform_dependent(x, **branches).sum())
        return digest(jax.vmap(jax.grad(chosen)))

    assert gradient(cpu=jnp.sin, default=jnp.cos) == gradient(cpu=jnp.sin, default=lambda x: jnp.cos(x))
    assert differ(
        gradient(cpu=jnp.sin, default=jnp.cos),
        gradient(cpu=jnp.sin, default=jnp.exp),
        gradient(cpu=jnp.exp, default=jnp.cos),
        gradient(cuda=jnp.sin, default=jnp.cos),
        gradient(tpu=jnp.sin, default=jnp.cos),
        gradient(cuda=jnp.sin, tpu=jnp.cos),
    )


@pytest.mark.slow
def test_a_pallas_kernel_counts_with_its_blocks():
    def call(scale, block=lambda i: i):
        def kernel(x, out):
            out[...] = scale * x[...]

        specs = {"in_specs": [pallas.BlockSpec((2,), block)], "out_specs": pallas.BlockSpec((2,))}
        return digest(pallas.pallas_call(kernel, X, grid=(2,), **specs))

    assert call(2.0) == call(2.0)
    assert differ(call(2.0), call(3.0), call(2.0, lambda i: 1 - i))


def test_the_attention_of_cudnn_counts_with_its_options(monkeypatch):
    monkeypatch.setattr(cudnn, "check_cudnn_version", lambda: 99_999)
    monkeypatch.setattr(cudnn, "check_is_flash_attention", lambda *_, **__: None)

    def gradient(**options):
        attend = functools.partial(jax.nn.dot_product_attention, implementation="cudnn", **options)
        shape = jax.ShapeDtypeStruct((1, 8, 2, 8), jnp.bfloat16)
        return digest(jax.grad(lambda x: attend(x, x, x).sum()), shape)

    assert gradient() == gradient()
    assert differ(gradient(), gradient(is_causal=True), gradient(scale=2.0))
