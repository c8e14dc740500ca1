"""A real Prometheus, and what we ship for it to be asked."""

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

from dwd.monitoring.core.alerts import ALERTS
from dwd.monitoring.core.dashboards import DASHBOARDS
from tests.cluster.machines import Machine
from tests.harness.ports import free_port


@contextmanager
def prometheus(machines: list[Machine], folder: Path) -> Iterator[str]:
    """One that collects from them each second; its address."""
    found = shutil.which("prometheus")
    assert found is not None, "scripts/setup --tests installs it"
    targets = [urllib.parse.urlsplit(machine.ask("status")["metrics"]).netloc for machine in machines]
    config = {
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s"},
        "scrape_configs": [{"job_name": "dwfs", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))  # which is YAML, too
    address = f"127.0.0.1:{free_port()}"
    command = [found, f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/tsdb"]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen([*command, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        yield f"http://{address}"
    finally:
        process.kill()
        process.wait()


def series(address: str, expression: str) -> list[Any]:
    """Those that have a number now."""
    query = urllib.parse.urlencode({"query": expression})
    try:
        with urllib.request.urlopen(f"{address}/api/v1/query?{query}", timeout=10) as answer:
            return [one for one in json.load(answer)["data"]["result"] if one["value"][1] != "NaN"]
    except urllib.error.HTTPError as error:
        if error.code == HTTPStatus.SERVICE_UNAVAILABLE:
            return []  # it listens, and is starting
        raise AssertionError(f"{expression}: {error.read().decode()}") from error
    except urllib.error.URLError:
        return []  # it is starting


def expressions(*, of_regions: bool) -> list[str]:
    """All that we ship, without what is compared: what is well is no answer to a rule."""
    asked = [question.expression for one in DASHBOARDS for _, panels in one.rows for panel in panels
             for question in panel.questions]  # fmt: skip
    asked += [alert.expression.removeprefix("absent") for alert in ALERTS]
    filled = (one.replace("$__rate_interval", "30s").replace('"$job"', '".*"').replace('"$instance"', '".*"')
              for one in asked)  # fmt: skip
    return list(
        dict.fromkeys(re.sub(r" [<>] [0-9.]+$", "", one) for one in filled if ("dwfs_geo_" in one) == of_regions)
    )
