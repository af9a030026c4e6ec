"""In CI, a skip that the job does not allow fails the run, and is named."""

import os
import subprocess
import sys

import pytest

from tests.support.commands import PATIENCE, ROOT

OF_A_BROWSER = "from tests.support import browser\n@browser.needed\ndef test(): pass"
OF_A_MODULE = "import pytest\npytest.importorskip('an_absent_package')"
OF_A_TPU = "import pytest\ndef test(): pytest.skip('needs libtpu')"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "flags", "named"),
    [
        pytest.param(OF_A_BROWSER, "--allowed-skips=tpu,root", "Chromium", id="hidden tool"),
        pytest.param(OF_A_MODULE, "--allowed-skips= -p xdist -n 1", "an_absent_package", id="module"),
        pytest.param(OF_A_TPU, "--allowed-skips=hub,tpu", None, id="allowed"),
        pytest.param(OF_A_BROWSER, "", None, id="outside CI"),
    ],
)
def test_only_an_unexpected_skip_fails(source, flags, named, tmp_path):
    (tmp_path / "test_skipped.py").write_text(source)
    (tmp_path / "test_passed.py").write_text("def test(): pass")
    bare = {"PATH": "", "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.support.skips", *flags.split()],
        cwd=tmp_path,
        env=os.environ | bare | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert "1 passed, 1 skipped" in done.stdout, done.stdout + done.stderr
    assert done.returncode == (1 if named else 0)
    assert (named or "1 passed") in done.stdout.splitlines()[-1]
