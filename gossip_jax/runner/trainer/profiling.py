"""`--profile`: a trace of a few steps by JAX's profiler."""

import contextlib
from pathlib import Path

import jax
import numpy as np

import gossip_jax as gj
from gossip_jax import training
from gossip_jax.rounds import in_contact
from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.run import Setup
from gossip_jax.runner.util.files import utf8_path

_OF_EACH_KIND = 3  # steps
_AMONG = 1_000  # steps to search: some protocols communicate once in hundreds


def profile(setup: Setup, directory: Path) -> None:
    """Traces some silent and some communicating steps among the first 1,000, on a separate state.

    Each step is dispatched by itself and annotated with its exchanges. Operations carry the names of
    the gradient, the optimizer and each exchange.

    Args:
      setup: the run.
      directory: receives the XProf files and a perfetto_trace.json.gz.
    """
    rounds = training.draw_rounds(setup.draw, setup.key, 1, _AMONG)
    chosen: dict[bool, dict[int, gj.Round]] = {False: {}, True: {}}  # by whether they communicate
    for i in range(_AMONG):
        round = jax.tree.map(lambda leaf, i=i: leaf[i : i + 1], rounds)
        of_kind = chosen[bool(run.sent(setup, round).bytes_sent.any())]
        if len(of_kind) < _OF_EACH_KIND:
            of_kind[i] = round
        if sum(map(len, chosen.values())) == 2 * _OF_EACH_KIND:
            break
    share = setup.program.placement.share
    each = chosen[False] | chosen[True]
    state = run.start(setup).state
    # With its whole shard, each step would pay for the shuffle that an epoch does once.
    batch = setup.config.training.batch_size // setup.config.training.workers
    first = setup.program.placement.map(lambda of_worker: jax.tree.map(lambda x: x[:batch], of_worker))
    examples, rest = first(setup.examples(1)), (share(setup.key), share(setup.traced), None)
    update = setup.program.compile_epoch(state, examples, share(each[0]), *rest)
    with setup.group.synchronised_epoch(update, rounds, "the profile"):  # warms up
        state, *_ = jax.block_until_ready(update(state, examples, share(each[0]), *rest))
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0  # Python's own calls would hide the rest
    with utf8_path(directory) as here, contextlib.ExitStack() as traced:
        if setup.group.is_first:  # several would write into one file
            trace = jax.profiler.trace(here, create_perfetto_trace=True, profiler_options=options)
            traced.enter_context(trace)
        for index in sorted(each):
            name = _name(each[index]) if index in chosen[True] else "silence"
            with (
                jax.profiler.StepTraceAnnotation("update", step_num=index + 1),
                jax.profiler.TraceAnnotation(name),
            ):
                state, *_ = jax.block_until_ready(update(state, examples, share(each[index]), *rest))


def _name(round: gj.Round) -> str:
    """Names the exchanges of a round, which is stacked with T = 1."""
    pairs = [f"{one}-{other}" for _, one, other in np.argwhere(np.triu(in_contact(round)))]
    return f"exchange {', '.join(pairs) or 'of all workers'}"
