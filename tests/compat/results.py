"""Runs the recorded cases of `../shared/compat/results.py`, with the figures that were corrected since.

    python -m tests.compat.results [CASE ...]
    python -m tests.compat.results record CASE ...

`corrected.json` holds the cases whose results a line of the changelog has changed.
"""

import json
import runpy
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
CORRECTED = HERE / "corrected.json"

if __name__ == "__main__":
    script = runpy.run_path(str(HERE.parents[2] / "shared/compat/results.py"))["main"].__globals__
    original = json.loads(script["FILE"].read_text("utf-8"))
    with tempfile.TemporaryDirectory() as folder:
        script["FILE"] = Path(folder, "results.json")
        script["FILE"].write_text(json.dumps(original | json.loads(CORRECTED.read_text("utf-8"))))
        code = script["main"]()
        now = json.loads(script["FILE"].read_text("utf-8"))
    if "record" in sys.argv:
        lines = (
            f" {json.dumps(case)}: {json.dumps(now[case])}"
            for case in now
            if now[case] != original.get(case)
        )
        CORRECTED.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
    sys.exit(code)
