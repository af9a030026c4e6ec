"""The counters of a peer, and a check of its rate of exchanges."""

import dataclasses

# A rate is low if a peer makes fewer than _MIN_EXCHANGES during steps in which its communication
# probability p implies _IMPLIED_EXCHANGES.
_MIN_EXCHANGES = 8
_IMPLIED_EXCHANGES = 64


@dataclasses.dataclass
class Stats:
    """The counters of one peer.

    Attributes:
      steps: calls of `Peer.exchange`.
      exchanges: corrections applied.
      fetches: replicas copied from a peer, by `Peer.fetch` or after a stall.
      refusals: requests that the other peer refused, and exchanges withdrawn before the transfer.
      failures: exchanges that timed out, lost their partner or met a diverged replica.
      one_sided_failures: failures in which the partner may have applied its half, which shifts the sum
        of the replicas. An upper bound; `one_sided_exchanges` finds the actual cases in the event log.
      bytes_sent: bytes of parameters sent in exchanges and fetches.
      bytes_received: bytes of parameters received in them.
      total_staleness: local steps between snapshot and correction, summed over the exchanges.
      max_staleness: the largest number of such steps in one exchange.
    """

    steps: int = 0
    exchanges: int = 0
    fetches: int = 0
    refusals: int = 0
    failures: int = 0
    one_sided_failures: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    total_staleness: int = 0
    max_staleness: int = 0

    @property
    def mean_staleness(self) -> float:
        """The mean number of local steps between a snapshot and its correction."""
        return self.total_staleness / max(self.exchanges, 1)


class RateCheck:
    """Compares a peer's exchanges with those that its communication probability implies."""

    def __init__(self) -> None:
        self._implied = 0.0  # the exchanges that p implies since the last check
        self._before = Stats()  # the counters at the last check

    def count_step(self, stats: Stats, p: float) -> str | None:
        """Notes a step in which the peer had partners. Returns a warning if the rate has been low."""
        self._implied += 2 * p  # a peer both contacts others and is contacted
        if self._implied < _IMPLIED_EXCHANGES:
            return None
        exchanges = stats.exchanges - self._before.exchanges
        steps = stats.steps - self._before.steps
        self._implied = 0.0
        self._before = dataclasses.replace(stats)
        if exchanges >= _MIN_EXCHANGES:
            return None
        return (
            f"made {exchanges} exchanges in {steps} steps, where p={p:g} implies {_IMPLIED_EXCHANGES}: "
            f"its peers are slow or paused, or a transfer takes many steps"
        )
