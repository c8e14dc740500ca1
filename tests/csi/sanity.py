"""Runs csi-sanity against the driver: `CSI_SANITY=PROGRAM pytest -s tests/csi/sanity.py`. No suite collects it."""

import os
import subprocess

import pytest

pytestmark = [pytest.mark.mount, pytest.mark.real_exec]


def test_csi_sanity_passes(driver, host):
    options = {
        "endpoint": f"unix://{host.directory}/csi.sock",
        "controllerendpoint": f"unix://{driver.directory}/csi.sock",
        "mountdir": host.directory / "target",
        "stagingdir": host.directory / "staging",
    }
    arguments = [f"--csi.{name}={value}" for name, value in options.items()]
    subprocess.run([os.environ["CSI_SANITY"], "--ginkgo.no-color", "--ginkgo.v", *arguments], check=True, timeout=600)
    assert not driver.admin("quota ls")["quotas"]
