"""The chart's arguments, variables, secrets and probes, run by the image's entry point as local processes."""

import os

import pytest

from dwfs.csi import messages as m
from tests.csi.chart_release import Release
from tests.csi.harness import SHARED, call_twice
from tests.external.conftest import s3, url  # noqa: F401  fixtures
from tests.external.databases import database, postgres  # noqa: F401  fixtures
from tests.gateway.harness import add_user
from tests.harness.ports import free_port
from tests.mount.volume import durably, run

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.long, pytest.mark.real_exec]


@pytest.mark.parametrize("mode", ["cluster", "s3"])
def test_an_encrypted_release_serves_a_volume(mode, tmp_path, request):
    if os.geteuid() != 0:
        pytest.skip("needs root to mount for other users")
    values = f"server.mode={mode},server.keySecret=key,server.settings.scrub_days=7"
    secrets = {"key": {"key": os.urandom(32).hex()}}
    if mode == "s3":
        values += f",server.bucket={request.getfixturevalue('url')},server.environmentSecret=storage"
        secrets["storage"] = {"DWFS_METADATA": request.getfixturevalue("database")}
    with Release(tmp_path, values, secrets) as release:
        daemons = (release.start(f"dwfs-server-{number}", "daemon") for number in range(3))
        for wait in list(daemons) if mode == "cluster" else daemons:  # in parallel, or in order
            wait()
        rest, other = (f"127.0.0.1:{port}" for port in (release.rest_port, free_port()))
        release.start("dwfs-server-2", "gateway", DWFS_REST_LISTEN=rest, DWFS_S3_LISTEN=other)()
        for role, *user in (("controller", 0, "--gid", 7420, "--role", "admin"), ("node", 7420)):
            secrets[f"dwfs-csi-{role}"] = {
                "token": add_user(tmp_path / "dwfs-server-0/data", f"csi-{role}", *user).token
            }
        for role in ("controller", "node", "mounter"):
            release.start(f"dwfs-{role}", role)()

        controller, node, staging = tmp_path / "dwfs-controller/csi", tmp_path / "dwfs-node/csi", tmp_path / "staging"
        staging.mkdir()
        release.callback(run, "umount", "--lazy", staging, check=False)
        call_twice(
            controller,
            f"{m.CONTROLLER}/CreateVolume",
            m.CreateVolumeRequest("a", volume_capabilities=(SHARED,)),
            m.Empty,
        )
        call_twice(node, f"{m.NODE}/NodeStageVolume", m.StageRequest("a", str(staging), SHARED), m.Empty)
        assert staging.is_mount()
        durably(staging / "file")
        call_twice(node, f"{m.NODE}/NodeUnstageVolume", m.VolumePath("a", str(staging)), m.Empty)
        call_twice(controller, f"{m.CONTROLLER}/DeleteVolume", m.DeleteVolumeRequest("a"), m.Empty)
