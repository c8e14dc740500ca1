"""Fetching the metrics page of a daemon."""

import json
import urllib.request
from pathlib import Path

from tests.harness.time_limits import HANG_S
from tests.integration.daemon import dwd
from tests.mount.volume import wait_until


def address(data: Path) -> str:
    """Return the metrics URL that `dwd status` reports."""
    found = json.loads(dwd("status", "--data", data, "--json").out)["metrics"]
    assert isinstance(found, str)
    return found


def scrape(data: Path) -> str:
    """Fetch the metrics page."""
    wait_until(lambda: address(data), "the HTTP port, which opens after the sockets, is listening")
    with urllib.request.urlopen(address(data), timeout=HANG_S) as response:
        return str(response.read().decode())
