"""The two counts of a run's bytes, and which of them a table or a plot shows."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gossip_jax.runner.report.results import RowRuns

NOTE = " Sent: by this library's transport. Needed: by the protocol's contacts alone."


class Volume(NamedTuple):
    """A count of bytes: its name in headings, and its keys in records."""

    word: str
    key: str
    share_key: str

    def size(self, runs: RowRuns) -> float:
        """Returns a worker's mean bytes; NaN if they are unknown."""
        return _mean(runs, self.key)

    def share(self, runs: RowRuns) -> float:
        """Returns their share of All-reduce's."""
        return _mean(runs, self.share_key)


SENT = Volume("sent", "bytes_sent_per_worker", "share_of_all_reduce_bytes")
NEEDED = Volume("needed", "bytes_needed_per_worker", "needed_share_of_all_reduce_bytes")


def of_table(rows: Sequence[RowRuns]) -> tuple[Volume, ...]:
    """Returns both counts if they differ in some row."""
    return (SENT, NEEDED) if any(NEEDED.size(runs) < SENT.size(runs) for runs in rows) else (SENT,)


def of_plot(rows: Sequence[RowRuns]) -> Volume:
    """Returns the needed bytes if those differ, unless older records lack them."""
    is_lacking = any(SENT.size(runs) >= 0 and np.isnan(NEEDED.size(runs)) for runs in rows)
    return SENT if is_lacking else of_table(rows)[-1]


def _mean(runs: RowRuns, key: str) -> float:
    return float(np.mean([record.result.flat().get(key, np.nan) for record in runs.records]))
