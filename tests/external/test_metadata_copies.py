"""An old or second copy of the metadata of a volume in a bucket is recognized before it does harm."""

import os
import shutil
from contextlib import closing

import pytest

from dwd.storage.metastore.bucket_claims import ClaimObject
from dwd.storage.metastore.log_database import LogDatabase
from dwd.storage.metastore.log_follower import is_ahead
from dwd.system.host.data_dir import DataDirectory
from tests.harness.external import keys_below
from tests.harness.postgres import postgres_server, query
from tests.harness.s3_proxy import s3_error
from tests.mount.volume import durably, run, wait_until, wait_until_ended

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

CONTENT = os.urandom(1 << 20)


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


def _restored(postgres, database):
    """Return a new database that has been loaded from a dump."""
    copy = postgres.new_database()
    run("bash", "-o", "pipefail", "-c", 'pg_dump "$0" | psql -q -v ON_ERROR_STOP=1 "$1"', database, copy)
    query(copy, "UPDATE dwfs_volumes SET renewed = renewed - interval '1 hour'")
    return copy


def _refusal(volume, *options):
    volume.announce("is outdated|is being served")
    reply = volume.request("serve", "--background", *options, check=False)
    volume.find_daemon()
    return reply["error"]


def _write_and_kill(volume):
    durably(volume.mount() / "newer", CONTENT)
    volume.unmount()
    volume.kill_daemon()


@pytest.mark.parametrize("has_later_checkpoint", [False, True])
def test_a_daemon_on_a_copy_of_the_database_leaves_the_running_volume_alone(
    postgres, url, volumes, has_later_checkpoint
):
    original, database = volumes(), postgres.new_database()
    path = original.mount("--brick", url, "--metadata", database)
    copy = _restored(postgres, database)
    durably(path / "newer", CONTENT)
    if has_later_checkpoint:
        original.stop_daemon()
        durably(path / "restarted")
        original.daemon()
    shards = keys_below(url, "shards/")
    refusal = _refusal(volumes(), "--brick", url, "--metadata", copy)
    assert (refusal["code"], str(original.data) in refusal["message"]) == ("data-busy", True)
    assert set(keys_below(url, "shards/")) >= set(shards)  # the original may pack its small file
    durably(path / "later", CONTENT)


@pytest.fixture
def old_database(postgres, url, volumes):
    """A killed owner, and a copy of its database from before its last start."""
    owner, database = volumes(), postgres.new_database()
    owner.request("serve", "--background", "--brick", url, "--metadata", database)
    owner.stop_daemon()
    copy = _restored(postgres, database)
    _write_and_kill(owner)
    return owner, copy


def test_the_last_owner_brings_a_restored_database_up_to_date(url, old_database, volumes):
    owner, copy = old_database
    assert (owner.mount("--metadata", copy) / "newer").read_bytes() == CONTENT
    owner.unmount()
    owner.kill_daemon()
    query(copy, "UPDATE dwfs_volumes SET renewed = renewed - interval '1 hour'")
    assert (volumes().mount("--brick", url, "--metadata", copy) / "newer").read_bytes() == CONTENT
    assert owner.request("recover", "--brick", url, "--yes", check=False)["error"]["code"] == "data-busy"


def test_a_log_from_before_a_recovery_is_never_ahead_of_the_database(old_database):
    owner, copy = old_database
    with closing(DataDirectory.open(owner.data)) as data_dir, closing(LogDatabase(copy)) as database:
        row = database.find(volume := data_dir.identity().volume)
        assert is_ahead(data_dir, database, volume, row)
        assert not is_ahead(data_dir, database, volume, row._replace(brick=b"recovered"))


def test_another_host_takes_over_from_a_restored_database_only_after_a_recovery(postgres, url, volumes):
    """The dump is newer than every checkpoint, so only the claim shows what it lacks."""
    owner, other, database = volumes(), volumes(), postgres.new_database()
    path = owner.mount("--brick", url, "--metadata", database)
    wait_until(lambda: owner.request("schedule ls")["jobs"][0]["last_success"], "the first checkpoint is taken")
    copy = _restored(postgres, database)
    durably(path / "newer", CONTENT)
    owner.unmount()
    applied = owner.request("statistics")["values"]["log.applied"]
    with closing(ClaimObject(url, query(database, "SELECT brick FROM dwfs_volumes")[0][0])) as stored:
        wait_until(lambda: stored.read().index >= applied, "the claim has advanced")
    owner.kill_daemon()
    message = _refusal(other, "--brick", url, "--metadata", copy)["message"]
    assert str(owner.data) in message
    assert f"dwd recover --data {other.data} --brick {url}" in message
    assert other.request("recover", "--brick", url, "--yes", check=False)["shards_set_aside"]
    durably(other.mount("--metadata", copy) / "later", CONTENT)


def test_an_old_data_directory_is_recognized_after_an_outage_of_the_bucket(url, proxy, volumes):
    volume = volumes()
    volume.request("serve", "--background", "--brick", url)
    volume.stop_daemon()
    shutil.copytree(volume.data, volume.root / "old")
    _write_and_kill(volume)
    for name in ("wal", "store"):
        shutil.rmtree(volume.data / name)
        shutil.copytree(volume.root / "old" / name, volume.data / name)
    keys = keys_below(url)
    assert "is outdated" in _refusal(volume)["message"]
    volume.announce("brick 1001")
    proxy.fault = lambda _: s3_error(403, "AccessDenied")
    volume.request("serve", "--background")
    pid = volume.daemon()
    for days in range(30):  # its log overtakes the newer one
        volume.request("trash set", "--days", str(days))
    proxy.fault = lambda _: None
    wait_until_ended(pid)
    assert "is outdated" in _refusal(volume)["message"]
    assert keys_below(url) == keys
