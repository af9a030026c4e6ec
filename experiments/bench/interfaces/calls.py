"""Times a session's calls, and prints them as JSON: `python -m ...calls MODULE SIZE FOLDER`."""

import importlib
import json
import sys
import time
from pathlib import Path


def main(module: str, size: str, folder: str) -> None:
    """Makes the calls of `with_runner` or `plain`. The first includes the imports."""
    before, seconds = time.perf_counter(), {}
    side = importlib.import_module(module)
    for name, call, run in (
        ("first call", side.train, "first"),
        ("second call", side.train, "second"),
        ("resume", side.resume, "second"),
        ("load_model", side.load, "second"),
    ):
        call(size, Path(folder, run))
        seconds[name] = time.perf_counter() - before
        before += seconds[name]
    print(json.dumps(seconds))


if __name__ == "__main__":
    main(*sys.argv[1:])
