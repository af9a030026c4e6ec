"""`--profile`: a trace of a few steps by JAX's profiler."""

import contextlib
from pathlib import Path

import jax
import numpy as np

import gossip_jax as gj
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec, count_traffic, initial_progress
from gossip_jax.runner.util.files import utf8_path
from gossip_jax.schedules.rounds import in_contact

_TRACED_STEPS = 3  # This many silent steps are traced, and as many communicating steps.
_SEARCHED_STEPS = 1_000  # Some protocols communicate only once in hundreds of steps.


def profile(setup: RunSpec, directory: Path) -> None:
    """Traces some silent and some communicating steps among the first 1,000, on a separate state.

    Each step is dispatched by itself and annotated with its exchanges. Operations carry the names of
    the gradient, the optimizer and each exchange.

    Args:
      setup: the run.
      directory: receives the XProf files and a perfetto_trace.json.gz.
    """
    engine = setup.engine
    num_steps = min(_SEARCHED_STEPS, engine.steps_after(engine.settings.epochs))
    rounds = drawn_rounds.draw(setup, 1, num_steps)
    communicates = drawn_rounds.communicates(setup, rounds)
    chosen = [np.flatnonzero(mask)[:_TRACED_STEPS] for mask in (~communicates, communicates)]
    loop = Loop(RunGroup([setup]))
    (progress,) = loop.train([initial_progress(setup)], until=1)  # This compiles the steps.
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0  # Python's own calls would hide the rest
    with utf8_path(directory) as path, contextlib.ExitStack() as traced:
        if engine.processes.is_first:  # several would write into one file
            trace = jax.profiler.trace(path, create_perfetto_trace=True, profiler_options=options)
            traced.enter_context(trace)
        for index in sorted(np.concatenate(chosen).tolist()):
            round = jax.tree.map(lambda leaf, index=index: leaf[index : index + 1], rounds)
            name = _name(round) if count_traffic(setup, round).exchanges else "silence"
            # The run jumps to just before the step `index + 1`, without taking the steps between.
            epoch, offset = divmod(index, engine.updates_per_epoch)
            steps, carry, _ = loop.prepare([progress._replace(epoch=epoch, offset=offset)])
            block = loop.feed.next(carry)
            with (
                jax.profiler.StepTraceAnnotation("update", step_num=index + 1),
                jax.profiler.TraceAnnotation(name),
            ):
                carry = steps.close(steps.take(carry, block, index + 1))
            progress = progress._replace(state=engine.program.from_steps(carry.state))


def _name(round: gj.Round) -> str:
    """Names the exchanges of a round, whose arrays have a leading axis of length 1."""
    pairs = [f"{worker}-{peer}" for _, worker, peer in np.argwhere(np.triu(in_contact(round)))]
    return f"exchange {', '.join(pairs) or 'of all workers'}"
