"""A pretrained model on disk: its architecture, tokenizer and weights."""

import functools
import hashlib
import json
import warnings
from pathlib import Path

from gossip_jax.finetune.models import architecture, hub, weights
from gossip_jax.finetune.models.tokenizer import Tokenizer
from gossip_jax.runner.util import files
from gossip_jax.runner.util.flag_names import flag


class Pretrained:
    """Opens a model by Hub name or folder. Tokenizer and weights are downloaded on first use.

    An unsupported model is therefore refused after downloading only its config.

    Args:
      name: a Hugging Face name or a local folder.
      revision: for a Hub model a branch, tag or commit. For a folder, the `revision` that it had
        earlier, to make sure that its weights, config and tokenizer are still the same.

    Attributes:
      name: the Hub name, or the absolute path of the folder.
      folder: where its files are.
      architecture: the content of its config.

    Raises:
      ValueError: the model is not found, damaged or unsupported.
    """

    def __init__(self, name: str, revision: str | None = None):
        self.is_local = hub.is_local(name)
        self.folder: Path = hub.fetch(name, revision, [hub.CONFIG]).absolute()
        self.name = str(self.folder) if self.is_local else name
        self.architecture = architecture.read(self.folder)
        if self.is_local and (self.folder / hub.ADAPTER_CONFIG).exists():
            warnings.warn(
                f"{self.folder} also holds an adapter, which only {flag('adapter', self.folder)} "
                "applies",
                stacklevel=2,
            )
        # A folder's revision is WEIGHTS-DESCRIPTION, a checksum of the weights and a checksum of the
        # config and the tokenizer. Older runs lack the second.
        self._expected = revision if revision and self.is_local else ""
        _, _, description = self._expected.partition("-")
        if description and description != self._description_checksum():
            raise ValueError(
                f"the config or the tokenizer in {self.folder} is not that which the run started from"
            )

    @property
    def revision(self) -> str:
        """The commit of a Hub model, or the checksums of a folder's weights and other files."""
        if not self.is_local:
            return self.folder.name
        checksum = self.checkpoint.checksum  # opening the checkpoint verifies the expected checksum
        return self._expected or f"{checksum}-{self._description_checksum()}"

    @functools.cached_property
    def tokenizer(self) -> Tokenizer:
        """The model's tokenizer."""
        self.download(*hub.TOKENIZER_FILES)
        return Tokenizer(self.folder, self.architecture)

    @functools.cached_property
    def checkpoint(self) -> weights.Checkpoint:
        """The model's weight files, verified."""
        self.download(*hub.WEIGHT_FILES)
        checkpoint = weights.Checkpoint(self.folder, self.architecture)
        expected, _, _ = self._expected.partition("-")
        if expected not in ("", checkpoint.checksum):
            raise ValueError(
                f"the weights in {self.folder} are damaged or are not those that the run started "
                f"from: their checksum is {checkpoint.checksum}, not {expected}"
            )
        return checkpoint

    @property
    def is_quantised(self) -> bool:
        """Whether its weights are stored in NF4. They are opened only if the config says so."""
        return self.architecture.is_quantised and self.checkpoint.is_quantised

    def download(self, *patterns: str) -> None:
        """Makes sure that the matching files, if the model has them, are in `folder`."""
        if not self.is_local:
            hub.fetch(self.name, self.revision, patterns)

    def _description_checksum(self) -> str:
        """Returns a checksum of the config and the tokenizer's files."""
        # The quantization_config is left out, since the weights themselves say if they are quantised.
        config = hub.read_json(self.folder / hub.CONFIG) | {"quantization_config": None}
        checksums = {}
        for pattern in hub.TOKENIZER_FILES:
            for file in self.folder.glob(pattern):
                if file.is_file():
                    checksums[file.name] = files.checksum(file)
        return hashlib.sha256(json.dumps([config, checksums], sort_keys=True).encode()).hexdigest()[:16]
