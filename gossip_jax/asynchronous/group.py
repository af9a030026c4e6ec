"""What all groups have in common: joining one."""

import abc
from collections.abc import Callable
from typing import Any

from gossip_jax._base import checks
from gossip_jax.asynchronous.coded import CodedSnapshot
from gossip_jax.asynchronous.endpoint import Endpoint
from gossip_jax.asynchronous.events import Event
from gossip_jax.asynchronous.layout import Layout
from gossip_jax.asynchronous.peer import Peer


class Group(abc.ABC):
    """A set of peers that can reach each other. A group only lists members and carries messages."""

    @abc.abstractmethod
    def connect(self, name: str | None) -> Endpoint:
        """Adds a member, under a generated name if it has none; raises ValueError if it is taken."""

    def join(
        self,
        params: Any,
        p: float = 1 / 32,
        alpha: float = 0.5,
        *,
        wire_dtype: Any = None,
        wire_bits: int | None = None,
        mask: Any = None,
        seed: int | None = None,
        timeout: float = 30.0,
        name: str | None = None,
        log: Callable[[Event], object] | None = None,
        step: int = 0,
        max_lag: float | None = None,
    ) -> Peer:
        """Adds a worker to the group.

        Peers exchange only if their parameters have the same names, shapes and dtypes, and if they have
        the same `alpha` and wire format. Others are reported through `logging` and ignored.

        Args:
          params: the worker's replica: any pytree, on any devices of this process. Its floating-point
            arrays are exchanged; other leaves stay as they are.
          p: the probability of contacting a random peer after a step. If an exchange is open, the
            contact follows it.
          alpha: the moving rate α, in (0, 1]. With 0.5, two peers move to their mean.
          wire_dtype: the dtype in which snapshots are sent, such as "bfloat16". Default: their own.
          wire_bits: send arrays of 4,096 entries or more with 3 to 8 bits an entry, as for
            `elastic_gossip`. Fetches and means stay exact. Default: no coding.
          mask: the leaves to exchange, as for `optax.masked`: a pytree of bools, a prefix of one, or a
            function of `params` that returns one. Default: all.
          seed: seeds the choice of contacts, together with the name. Timing still varies between runs.
          timeout: seconds without progress after which an exchange fails, and the partner is avoided
            until it answers again. It must exceed the slowest worker's step time.
          name: unique in the group. Default: a generated one.
          log: called with each `Event`, for example `events.append` or an `EventFile`. Keep it quick.
          step: the steps for which `params` has been trained, if it comes from a checkpoint.
          max_lag: a worker that has fallen more than so many steps behind a partner, by a stall or by
            joining late, copies the partner's replica instead of mixing. A steadily slow worker still
            mixes. `math.inf` turns this off. Default: 200, or the steps of `timeout` seconds if fewer.

        Raises:
          ValueError: an argument is out of range, the mask does not fit, `params` has nothing to
            exchange, or the name is taken.
          TypeError: a parameter is complex.
        """
        p = checks.in_range("join", "p", p, "[0, 1]")
        alpha = checks.in_range("join", "alpha", alpha, "(0, 1]")
        timeout = checks.in_range("join", "timeout", timeout, "(0, 1e6]")
        if not checks.in_range("join", "step", step, "[0, inf)").is_integer():
            raise ValueError(f"join: step must be a whole number; got {step!r}")
        if max_lag is not None:
            max_lag = checks.in_range("join", "max_lag", max_lag, "[0, inf]")
        if name is not None and not (isinstance(name, str) and name):
            raise ValueError(f"join: name must be a non-empty string; got {name!r}")
        if log is not None and not callable(log):
            raise ValueError(f"join: log must be a function, such as EventFile(path); got {log!r}")
        wire_bits = checks.wire_bits("join", wire_bits, wire_dtype)
        layout = Layout(params, mask, checks.wire_dtype("join", wire_dtype), wire_bits)
        layout.compile(params, alpha)
        if wire_bits:
            CodedSnapshot(layout.snapshot(params), wire_bits, "").compile()
        peer = Peer(
            self.connect(name),
            layout,
            p=p,
            alpha=alpha,
            seed=seed,
            timeout=timeout,
            log=log,
            step=int(step),
            max_lag=max_lag,
        )
        return self._joined(peer)

    def _joined(self, peer: Peer) -> Peer:
        """Lets a group keep track of its peers."""
        return peer
