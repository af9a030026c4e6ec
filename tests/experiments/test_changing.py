"""The study of a p that changes compares rows at equal bytes."""

import numpy as np
import pytest

from experiments import changing
from gossip_jax.runner.config import schedules


def test_every_schedule_expects_the_exchanges_of_its_constant_p():
    for row, candidates in changing.candidates().items():
        for text in (str(one["p"]) for one in candidates):
            changes = schedules.parse("p", text, changing.STEPS)
            p = schedules.piecewise(changes, np.arange(changing.STEPS))
            constant = 1 / int(row.split()[1])
            assert np.mean(1 - (1 - p) ** 2) == pytest.approx(1 - (1 - constant) ** 2, rel=0.01)
