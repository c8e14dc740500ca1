"""A backup that is taken before the dead extents of a truncation are removed."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from dwd.operations.backup.io.bounded import scratch_database
from dwd.operations.backup.io.expected_content import ExpectedContent
from dwd.operations.backup.io.repository import no_progress, open_repository
from dwd.operations.backup.io.volume_client import VolumeClient
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

WITHOUT_REAPING = """
import sys
from dwd.cli.main import main
from dwd.storage.files import tombstone_reaper
tombstone_reaper._POLL_S = 1e9
sys.exit(main(sys.argv[1:]))
"""


def test_a_restored_path_and_a_drill_ignore_dead_extents(volumes, tmp_path):
    volume, target = volumes(), str(tmp_path / "backups")
    serve = [sys.executable, "-c", WITHOUT_REAPING, "serve", "--data", volume.data, "--metrics-listen", "off"]
    with subprocess.Popen(serve) as daemon:
        try:
            wait_until((volume.data / "mount.sock").exists, "the daemon to start")
            volume.mount()
            with (volume.path / "file").open("wb", buffering=0) as file:
                for offset in range(0, 70_000, 10):
                    os.pwrite(file.fileno(), b"old", offset)
                os.fsync(file)
                file.truncate(3)
                for offset in range(63, 70_000, 60):  # the next truncation makes these tombstones obsolete
                    os.pwrite(file.fileno(), b"mid", offset)
                os.fsync(file)
                file.truncate(100)
                os.pwrite(file.fileno(), b"new", 333)
            volume.request("backup create", target)
            assert volume.request("statistics", "pending")["values"]["pending.truncations"]
            volume.unmount()
            with scratch_database() as database, open_repository(target) as backups, closing(VolumeClient()) as client:
                expected = ExpectedContent(database)
                expected.load(backups, backups.load(backups.choose("")).manifest, no_progress)
                client.connect(volume.data)
                assert expected.compare(client, b"", no_progress).examples == []
                client.leave()
        finally:
            daemon.terminate()
    volume.request("backup restore", target, "--path", "/file", "--to", str(tmp_path))
    assert (tmp_path / "file").read_bytes() == b"old" + bytes(60) + b"mid" + bytes(267) + b"new"
