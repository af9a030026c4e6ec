"""Downloads a dataset in a thread, while a sweep trains. Of several processes, one does so."""

import threading
from pathlib import Path

from gossip_jax.runner.sweep import claims
from gossip_jax.runner.sweep.claims import Claim, Claims
from gossip_jax.runner.sweep.table import digest
from gossip_jax.runner.tasks.images import published


class Download:
    """A download, which starts at once.

    Args:
      dataset: the name of a published dataset.
      data_dir: see `published.download`.
      results: the results folder, which gets the claim.
      command: see `Claims`.

    Attributes:
      error: why it has failed.
    """

    def __init__(self, dataset: str, data_dir: Path | None, results: Path, command: str):
        self.error: Exception | None = None
        self._control, self._claims, self._claim = published.Control(), Claims(command), list[Claim]()
        folder = results / "checkpoints" / f".{dataset}-{digest(str(data_dir))}.claims"
        # A daemon that nobody waits for, since a server may keep it in a system call.
        self._thread = threading.Thread(target=self._run, args=(dataset, data_dir, folder), daemon=True)
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        """Whether the files are there, or there is an `error`."""
        return not self._thread.is_alive()

    @property
    def trouble(self) -> str:
        """Why it makes no progress; empty if it does, or if another process has the claim."""
        return self._control.trouble

    def stop(self) -> None:
        """Ends it without waiting."""
        self._control.stop.set()
        for claim in self._claim:
            claim.release()

    def _run(self, dataset: str, data_dir: Path | None, folder: Path) -> None:
        try:
            while not (claim := self._claims.take(folder)):
                if (cause := self._claims.failure(folder)) is not None:
                    raise OSError(cause)
                if self._control.stop.wait(claims.POLL_INTERVAL):
                    raise OSError("the download was stopped")
            self._claim.append(claim)
            published.download(dataset, data_dir, self._control)  # after another process, it verifies
            claim.finish()
        except Exception as error:
            self.error = error
            for claim in self._claim:
                claim.release() if self._control.stop.is_set() else claim.fail(str(error))
