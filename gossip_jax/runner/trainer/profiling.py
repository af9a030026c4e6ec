"""`--profile`: a trace of a few steps by JAX's profiler."""

import contextlib
from pathlib import Path

import jax
import numpy as np

import gossip_jax as gj
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.setup import Setup, count_traffic, initial_progress
from gossip_jax.runner.util.files import utf8_path
from gossip_jax.schedules.rounds import in_contact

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
    rounds = drawn_rounds.draw(setup, 1, min(_AMONG, setup.steps_after(setup.config.training.epochs)))
    communicates = drawn_rounds.communicates(setup, rounds)
    chosen = [np.flatnonzero(communicates == kind)[:_OF_EACH_KIND] for kind in (False, True)]
    loop = Loop([setup])
    start = initial_progress(setup)
    (warm,) = loop.train([start], until=1)
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0  # Python's own calls would hide the rest
    with utf8_path(directory) as here, contextlib.ExitStack() as traced:
        if setup.group.is_first:  # several would write into one file
            trace = jax.profiler.trace(here, create_perfetto_trace=True, profiler_options=options)
            traced.enter_context(trace)
        for index in sorted(np.concatenate(chosen).tolist()):
            round = jax.tree.map(lambda leaf, index=index: leaf[index : index + 1], rounds)
            name = _name(round) if count_traffic(setup, round).exchanges else "silence"
            epoch, offset = divmod(index, setup.updates_per_epoch)
            steps, carry, _ = loop.prepare([warm._replace(epoch=epoch, offset=offset)])
            block = loop.feed.next(carry)
            with (
                jax.profiler.StepTraceAnnotation("update", step_num=index + 1),
                jax.profiler.TraceAnnotation(name),
            ):
                carry = steps.close(steps.take(carry, block, index + 1))
            warm = warm._replace(state=setup.program.from_steps(carry.state))


def _name(round: gj.Round) -> str:
    """Names the exchanges of a round, which is stacked with T = 1."""
    pairs = [f"{one}-{other}" for _, one, other in np.argwhere(np.triu(in_contact(round)))]
    return f"exchange {', '.join(pairs) or 'of all workers'}"
