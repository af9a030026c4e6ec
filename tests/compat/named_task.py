"""Runs `../shared/compat/stored_1ead870/check.py`, with exports that name the folder of their task.

Its runs are not those of this user, so `export` would otherwise leave out their frozen parameters.
"""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    path = Path(__file__).resolve().parents[3] / "shared/compat/stored_1ead870/check.py"
    script = runpy.run_path(str(path))["main"].__globals__
    for run in ("task_frozen", "asynchronous"):
        for flags in script["RUNS"][run][1].values():
            flags += ["--task-dir", "."]
    sys.exit(script["main"]())
