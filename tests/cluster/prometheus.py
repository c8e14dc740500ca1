"""A real Prometheus server, and the queries of the shipped dashboards and alert rules."""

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
from tests.harness.time_limits import HANG_S


@contextmanager
def prometheus(machines: list[Machine], directory: Path) -> Iterator[str]:
    """Run a server that scrapes the machines every second, and yield its URL."""
    executable = shutil.which("prometheus")
    assert executable is not None, "scripts/setup --tests installs it"
    targets = [urllib.parse.urlsplit(machine.request("status")["metrics"]).netloc for machine in machines]
    config = {
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s"},
        "scrape_configs": [{"job_name": "dwfs", "static_configs": [{"targets": targets}]}],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))  # JSON is valid YAML
    address = f"127.0.0.1:{free_port()}"
    command = [executable, f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb"]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen([*command, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        yield f"http://{address}"
    finally:
        process.kill()
        process.wait()


def series(address: str, expression: str) -> list[Any]:
    """Return the series of an instant query that have a numeric value."""
    query = urllib.parse.urlencode({"query": expression})
    try:
        with urllib.request.urlopen(f"{address}/api/v1/query?{query}", timeout=HANG_S) as response:
            return [sample for sample in json.load(response)["data"]["result"] if sample["value"][1] != "NaN"]
    except urllib.error.HTTPError as error:
        if error.code == HTTPStatus.SERVICE_UNAVAILABLE:
            return []  # listening, but still starting
        raise AssertionError(f"{expression}: {error.read().decode()}") from error
    except urllib.error.URLError:
        return []  # not listening yet


def expressions(*, of_regions: bool) -> list[str]:
    """Return every shipped expression without its threshold, which a healthy cluster would not cross."""
    queries = [question.expression for dashboard in DASHBOARDS for _, panels in dashboard.rows for panel in panels
             for question in panel.questions]  # fmt: skip
    queries += [alert.expression.removeprefix("absent") for alert in ALERTS]
    filled = (query.replace("$__rate_interval", "30s").replace('"$job"', '".*"').replace('"$instance"', '".*"')
              for query in queries)  # fmt: skip
    return list(
        dict.fromkeys(
            re.sub(r" [<>] [0-9.]+$", "", expression)
            for expression in filled
            if ("dwfs_geo_" in expression) == of_regions
        )
    )
