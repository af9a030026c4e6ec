"""`Position`: how far a run has trained."""

from typing import NamedTuple, override


class Position(NamedTuple):
    """A point between two steps. Positions are ordered, and only that of the start is false.

    Examples:
      >>> print(Position(3), "<", Position(3, 120))
      epoch 3 < step 120 of epoch 4
    """

    epoch: int = 0  # the number of complete epochs
    offset: int = 0  # the number of steps since the last complete epoch

    def __bool__(self) -> bool:
        return any(self)

    @override
    def __str__(self) -> str:
        return f"step {self.offset} of epoch {self.epoch + 1}" if self.offset else f"epoch {self.epoch}"
