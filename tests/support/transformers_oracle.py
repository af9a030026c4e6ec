"""Logits from transformers and PEFT, computed in a process of their own."""

import importlib.util
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest

_SCRIPT = """
import pathlib, sys
import numpy as np, peft, torch, transformers

exchange, *folders = map(pathlib.Path, sys.argv[1:])
tokens = torch.from_numpy(np.load(exchange / "tokens.npy")).long()
for number, folder in enumerate(folders):
    assert transformers.AutoTokenizer.from_pretrained(folder)("the model").input_ids
    if (folder / "adapter_config.json").exists():
        model = peft.AutoPeftModelForCausalLM.from_pretrained(folder, dtype="float32")
    else:
        model, report = transformers.AutoModelForCausalLM.from_pretrained(
            folder, dtype=torch.float32, output_loading_info=True
        )
        assert not any(report.values()), report
    with torch.no_grad():
        np.save(exchange / f"{number}.npy", model.eval()(tokens).logits.numpy())
"""

installed = pytest.mark.skipif(
    not all(importlib.util.find_spec(name) for name in ("torch", "transformers", "peft")),
    reason="needs torch, transformers and peft as oracles",
)


def logits(folders, tokens):
    """For each model or adapter folder, the float32 logits of tokens [B, T]."""
    with tempfile.TemporaryDirectory() as exchange:
        np.save(Path(exchange, "tokens.npy"), tokens)
        command = [sys.executable, "-c", _SCRIPT, exchange, *map(str, folders)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return [np.load(Path(exchange, f"{number}.npy")) for number in range(len(folders))]
