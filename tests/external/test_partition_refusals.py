"""`dwd partition enable` names what excludes partitions. tests/partitions/test_operations.py has the other order."""

import pytest

from tests.harness.postgres import postgres_server
from tests.harness.versions import create_baseline_volume

pytestmark = pytest.mark.long


def _refusal(volume, *options):
    volume.mount(*options)
    return volume.request("partition enable", "/", "--yes", check=False)["error"]["message"]


def test_partitions_are_refused_with_the_cause(volumes):
    older = volumes()
    create_baseline_volume(older.data)
    assert "partitions require cluster version 6; run `dwd upgrade finalize`" in _refusal(older)


def test_a_log_in_postgresql_excludes_partitions(url, volumes):
    volume = volumes()
    with postgres_server() as server:
        message = _refusal(volume, "--brick", url, "--metadata", server.new_database())
        volume.unmount()
        volume.stop_daemon()
    assert "a log in PostgreSQL cannot be combined with partitions" in message
