"""Runs a check of `../shared/compat` that relies on behaviour which 0.10.0 has corrected.

    python -m tests.compat.adapted results.py [ARGUMENT ...]
    python -m tests.compat.adapted stored_COMMIT/check.py [ARGUMENT ...]

- The task of `results.py` scores a stateful loss, so it now needs `score=loss`.
- Two stored runs repeat an earlier score of the mean replica where none was measured. That is now null.
"""

import dataclasses
import runpy
import sys
from pathlib import Path

COMPAT = Path(__file__).resolve().parents[3] / "shared/compat"


def sites():
    task = runpy.run_path(str(COMPAT / "stored_185544f/method.py"))["sites"]()
    return dataclasses.replace(task, score=task.loss)


def is_repeated(name, recorded):
    validation, _, figure = name.rpartition(" ")
    mean_step, step = (recorded.get(f"{validation} {one}") for one in ("mean_updates", "updates"))
    return mean_step not in (None, step) and figure.endswith(("_aggregate", "consensus_distance"))


def without_repeated(faults):
    def of_run(title, run, recorded):
        measured = {name: one for name, one in recorded.items() if not is_repeated(name, recorded)}
        return faults(title, run, measured)

    return of_run


if __name__ == "__main__":
    check = sys.argv.pop(1)
    script = runpy.run_path(str(COMPAT / check))["main"].__globals__
    if check == "results.py":
        for settings in script["RUNS"].values():
            if settings.get("task") == "method.py:sites":
                settings["task"] = f"{__file__}:sites"
    else:
        script["faults"] = without_repeated(script["faults"])
    sys.exit(script["main"]())
