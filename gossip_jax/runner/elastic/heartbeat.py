"""A program's connection to its keeper: signs of life, and meetings with the programs of the others.

A thread gives signs of life also where the program itself hangs. So the programs meet, now and then:
the coordinator sees who is late, and where nobody comes.
"""

import contextlib
import math
import os
import select
import threading
from typing import Any

from gossip_jax.runner.elastic.clock import TICK, Clock
from gossip_jax.runner.elastic.connection import Connection
from gossip_jax.runner.elastic.supervisor import PEER_LOST


class Lifeline:
    """Gives signs of life from a thread of its own, from when it is made until `leave`.

    Where the keeper is gone, or silent, it ends this process, which would hold what others need.
    """

    def __init__(self, keeper: Connection):
        """Begins."""
        self._keeper, self._is_over = keeper, threading.Event()
        self._held: dict[int, list[Any]] = {}  # what was brought to meetings that all have come to
        self._changed, self._number = threading.Condition(), 0
        threading.Thread(target=self._live, name="lifeline", daemon=True).start()

    def tell(self, **message: Any) -> None:
        """Tells the keeper something."""
        with contextlib.suppress(OSError):  # `_live` ends this process
            self._keeper.send(**message)

    def leave(self, **how: Any) -> None:
        """Says that this program is about to end by itself, and how."""
        self._is_over.set()  # first: the keeper may answer by closing the connection
        self.tell(**how)

    def meet(
        self,
        what: str,
        brings: Any = None,
        patience: float = math.inf,
        limit: float = math.inf,
        is_boundary: bool = False,
    ) -> list[Any]:
        """Waits until all programs have come to this meeting.

        Args:
          what: what it is before, as messages call it. All must meet for the same, in the same order.
          brings: what this program brings, as JSON holds it.
          patience: seconds that the others have once the first is there.
          limit: seconds that all then have until the next meeting.
          is_boundary: whether all have just noted their state, so that others may join.

        Returns:
          What each program brought.
        """
        self._number += 1
        self.tell(
            meeting=self._number,
            what=what,
            brings=brings,
            patience=patience,
            limit=limit,
            is_boundary=is_boundary,
        )
        with self._changed:
            self._changed.wait_for(lambda: self._number in self._held)
            return self._held.pop(self._number)

    def _live(self) -> None:
        clock, heard = Clock(), 0.0
        try:
            while not self._is_over.is_set():
                self._keeper.send(alive=True)
                is_readable = bool(select.select([self._keeper], [], [], TICK)[0])
                now = clock.look(self._keeper.timeout)
                heard = now if is_readable else heard
                if now - heard > self._keeper.timeout:
                    raise TimeoutError
                for message in self._keeper.receive() if is_readable else []:
                    if "met" in message:
                        with self._changed:
                            self._held[int(message["met"])] = list(message["brought"])
                            self._changed.notify_all()
        except OSError:
            if not self._is_over.is_set():
                os._exit(PEER_LOST)  # the main thread may be waiting for another process
