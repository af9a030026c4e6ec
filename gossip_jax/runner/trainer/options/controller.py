"""`--controller` and `--target-distance`: measures a run for its controller, between two steps.

The consensus distance is estimated from *sketches*: short random projections of the workers'
parameters, which approximately preserve distances (`control.sketch`).
"""

import jax
import numpy as np

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training import metrics
from gossip_jax._training.absence import restrict_to
from gossip_jax.runner.trainer import drawn_rounds, mean_replica
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, count_traffic
from gossip_jax.schedules import traffic


def after_decision(setup: RunSpec, progress: Progress) -> Progress:
    """Lets the controller decide if that is due, and adds the bytes of its measurement to the run.

    All processes must call it.
    """
    engine = setup.engine
    control = setup.log.control
    step = engine.steps_done(progress)
    if not control.is_due(step):
        return progress
    key = engine.program.placement.share(keys.derive(setup.key, Purpose.SKETCH, step))
    sketches = engine.program.sketch(progress.state.params, key)
    # The measurement takes the mean of the sketches, and then that of one squared distance.
    shape = jax.ShapeDtypeStruct((sketches.shape[1] + 1,), sketches.dtype)
    measurement_bytes = np.zeros(setup.config.training.workers)
    all_reduce = traffic.expected_all_reduce(len(engine.workers), shape, 1)
    measurement_bytes[list(engine.workers)] = all_reduce.bytes_sent
    distance = 0.0
    if step:  # All workers start equal, so the first distance is 0, and costs no bytes.
        active = mean_replica.select(sketches, engine.rows(progress.workers))
        distance = float(metrics.consensus_distance(active))
        progress = progress._replace(traffic=progress.traffic + traffic.Traffic(0, measurement_bytes))

    def cost(p: float) -> float:
        """Returns the mean bytes of a worker up to the next decision, with its measurement."""
        end = min(control.next_decision(step), engine.steps_after(setup.config.training.epochs))
        tried_p = p if setup.config.varies("p") else None  # None if the rounds do not depend on p
        rounds = drawn_rounds.draw(setup, step + 1, int(end) - step, tried_p)
        if not engine.are_all_there:
            rounds = restrict_to(rounds, engine.workers)
        return float((count_traffic(setup, rounds).bytes_sent + measurement_bytes).mean())

    # `progress.loss` is of the current epoch, or of the one that has just ended if no step has followed
    # it, so that `offset` is 0. `progress.epoch` counts the complete epochs.
    epoch_start = engine.steps_after(progress.epoch if progress.offset else progress.epoch - 1)
    control.decide(
        step,
        distance,
        epoch_loss=(sum(map(float, progress.loss.sums)), progress.loss.steps, epoch_start),
        bytes_sent=float(progress.traffic.bytes_sent.mean()),
        cost=cost,
        # A barrier returns the values of all processes, and all follow the first one's decision.
        agreed=lambda values: engine.processes.barrier(f"the decision after step {step}", values)[0],
    )
    return progress
