"""The page of `dwd ui`, for whoever opens it in a test."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import resources
from pathlib import Path
from typing import Final

from tests.browser.chromium import Browser
from tests.mount.volume import dwd

SEEN_S_MAX: Final = 20.0  # from the death of a brick until the page tells of it
LIVE: Final = "document.querySelector('#live')?.dataset.state === 'live'"


def address(data: Path) -> str:
    """A login."""
    return str(json.loads(dwd("ui", "--data", data, "--json").stdout)["address"])


@contextmanager
def load(folder: Path) -> Iterator[None]:
    """Somebody works there."""
    ended = threading.Event()

    def work() -> None:
        number = 0
        while not ended.wait(0.05):
            path = folder / f"file{number % 8}"
            path.write_bytes(bytes(1 << 20))
            path.read_bytes()
            number += 1

    working = threading.Thread(target=work)
    working.start()
    try:
        yield
    finally:
        ended.set()
        working.join()


def violations(browser: Browser) -> list[str]:
    """What axe-core has against the page as it is now, from "serious" on."""
    rules = (resources.files("axe_core_python") / "axe.min.js").read_text()
    browser.value(f"{rules};0")
    found = browser.value("axe.run(document).then((done) => done.violations)")
    return [
        f"{one['id']}: {one['help']}: {one['nodes'][0]['html']}"
        for one in found
        if one["impact"] in {"serious", "critical"}
    ]
