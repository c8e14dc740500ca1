"""Helpers for tests that open the dashboard of `dwd ui`."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import resources
from pathlib import Path
from typing import Final

from tests.browser.chromium import Browser
from tests.mount.volume import dwd

DETECTION_S_MAX: Final = 20.0  # from a brick failure until the dashboard shows it
LIVE: Final = "document.querySelector('#live')?.dataset.state === 'live'"


def login_url(data: Path) -> str:
    """Return a dashboard URL with a one-time login token."""
    return str(json.loads(dwd("ui", "--data", data, "--json").stdout)["address"])


def visit(browser: Browser, name: str) -> None:
    """Open a page of the console from its menu."""
    browser.wait(LIVE)
    browser.value(f"document.querySelector('#menu [href$={name}]').click()")
    browser.wait(f"document.querySelector('[data-page={name}]').checkVisibility()")


@contextmanager
def load(directory: Path) -> Iterator[None]:
    """Write and read files in a directory from a background thread."""
    stop = threading.Event()

    def work() -> None:
        number = 0
        while not stop.wait(0.05):
            path = directory / f"file{number % 8}"
            path.write_bytes(bytes(1 << 20))
            path.read_bytes()
            number += 1

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def violations(browser: Browser) -> list[str]:
    """Return the serious and critical accessibility violations that axe-core finds on the page."""
    rules = (resources.files("axe_core_python") / "axe.min.js").read_text()
    browser.value(f"{rules};0")
    found = browser.value("axe.run(document).then((done) => done.violations)")
    return [
        f"{violation['id']}: {violation['help']}: {violation['nodes'][0]['html']}"
        for violation in found
        if violation["impact"] in {"serious", "critical"}
    ]
