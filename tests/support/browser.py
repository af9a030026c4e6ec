"""A page in headless Chromium, driven by playwright."""

import contextlib
import shutil
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from tests.support.commands import PATIENCE

PROGRAM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
needed = pytest.mark.skipif(PROGRAM is None, reason="needs Chromium on PATH")


class Tab(NamedTuple):
    page: Any  # playwright's Page
    errors: list[str]  # exceptions, and errors and warnings on the console
    requests: list[str]  # the addresses that were requested


@contextlib.contextmanager
def opened() -> Iterator[Tab]:
    """Starts a browser with an empty profile and without background traffic."""
    api = pytest.importorskip("playwright.sync_api")
    flags = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-sync"]
    with api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=PROGRAM, args=flags, timeout=1000 * PATIENCE
        )
        with contextlib.closing(browser):
            tab = Tab(browser.new_page(viewport={"width": 1280, "height": 800}), [], [])

            def on_console(message: Any) -> None:
                if message.type in ("error", "warning", "assert"):
                    tab.errors.append(message.text)

            tab.page.set_default_timeout(1000 * PATIENCE)
            tab.page.on("console", on_console)
            tab.page.on("pageerror", lambda error: tab.errors.append(str(error)))
            tab.page.on("request", lambda request: tab.requests.append(request.url))
            yield tab
