"""The commands of docs/guides/tiers.md, and `dwd tier check` before and after each section."""

import json
import os
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.harness.s3_proxy import Reply, s3_proxy
from tests.mount.volume import ROOT, dwd, environment, run, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]
MISSING_BEFORE = {
    "smb": {"protection", "bricks", "drills", "alert receivers"},
    "enterprise": {"protection", "bricks", "nodes", "objectives"},
    "high-stakes": {"second region", "objectives"},
    "hyperscale": {"nodes", "racks", "objectives"},
}


def missing(node, *tier):
    done = dwd("tier", "check", *tier, "--data", node.data, "--json", check=False)
    rows = json.loads(done.stdout)["missing"]
    assert done.returncode == bool(rows)
    assert all(row["remedy"].startswith("dwd ") for row in rows)
    return {row["requirement"] for row in rows}


def shell(node, script, **variables):
    variables |= {"DWFS_DATA": node.data, "NAME": node.name, "RACK": node.name, "ADDRESS": node.address}
    variables |= {"DISKS": node.root / f"disks-{node.name}", "KEY": node.root / "key"}
    variables["DISKS"].mkdir(exist_ok=True)
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    run("bash", "-ec", script, env=environment() | {name: str(value) for name, value in variables.items()})


def test_the_guide_reaches_each_tier(clusters):
    cluster, reached = clusters(), []
    first = cluster.machine()
    other_disk = "/var/tmp" if cluster.root.is_relative_to("/dev/shm") else "/dev/shm"
    with s3_proxy() as receiver, TemporaryDirectory(dir=other_disk) as backups:
        receiver.fault = lambda _: Reply(200)
        for section in (ROOT / "docs/guides/tiers.md").read_text().split("\n## ")[1:]:
            tier = section.split()[0]
            assert not reached or missing(first, tier) == MISSING_BEFORE[tier]
            for script in re.findall("```sh\n(.*?)```", section, re.DOTALL):
                if elsewhere := re.match(r"# On (one|two) .*`dwd (.*)`", script):
                    for _ in range(1 + (elsewhere[1] == "two")):
                        shell(cluster.machine(), script, TOKEN=first.request(elsewhere[2])["token"])
                    wait_until(lambda tier=tier: not missing(first, tier) & {"nodes", "bricks"}, "they have joined")
                else:
                    shell(first, script, WEBHOOK=receiver.endpoint, BACKUPS=backups)
            assert not missing(first, tier)
            reached.append(tier)
    assert reached == ["individual", *MISSING_BEFORE]


def test_a_promise_without_a_second_region_is_a_finding(clusters):
    cluster = clusters()
    cluster.begin(1, "--tier", "enterprise", "--availability", "geo-redundant")
    (node,) = cluster.machines
    assert {"second region", "encryption", "snapshots", "backups"} <= missing(node)
    wait_until(lambda: "DWFS_NO_SECOND_REGION" in node.health_codes(), "health reports it")
    assert "tier enterprise" in str(node.request("top", check=False))
    assert "dwfs_tier_missing_requirements" in str(node.request("metrics show"))
    assert "must be one of" in str(node.request("tier check", "gold", check=False))
