"""Encryption in a cluster, between regions, and on S3 with PostgreSQL."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from dwd.model.buckets import parse_s3_url
from dwd.system.net.s3 import S3Bucket
from tests.encryption.plaintext import assert_files, holds_marker, leaks, write_marked_files
from tests.harness.external import keys_below
from tests.harness.postgres import postgres_server, query
from tests.mount.volume import durably, dwd, wait_until
from tests.regions.sites import wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_cluster_admits_only_the_key_and_rotates_node_by_node(clusters, key, other_key):
    cluster = clusters()
    first, second, third = (cluster.machine() for _ in range(3))
    first.init("--key-file", key, "--compression", "zstd")
    with (first.data / "dwd.toml").open("a") as config:
        config.write("snapshot_entries = 5\n")
    first.serve()
    files, token = write_marked_files(first.mount()), first.token()
    for options in ((), ("--key-file", other_key)):
        with pytest.raises(AssertionError, match="wrong-key"):
            second.join(token, *options)
    second.join(token, "--key-file", key)
    third.join(first.token(), "--key-command", f"cat '{key}'")
    for node in (second, third):
        node.serve()
    cluster.wait_for_voters(3)
    files |= write_marked_files(second.mount(), 1)
    assert second.request("key status")["compression"] == "zstd"

    assert first.request("key rotate", "--key-file", other_key)["other_nodes"] == ["n2", "n3"]
    wait_until(lambda: "DWFS_KEYS_DIFFER" in second.health_codes(), "health reports the unfinished rotation")
    for node in (second, third):
        node.request("key rotate", "--key-file", other_key)
    wait_until(lambda: "DWFS_KEYS_DIFFER" not in second.health_codes(), "the finding clears")
    key.unlink()

    third.stop()
    shutil.rmtree(third.data / "store")  # it is rebuilt from a snapshot
    third.serve()
    assert_files(third.mount(), files)
    assert list(cluster.root.glob("**/snapshots/*.db"))
    assert leaks(cluster.root) == []


def test_regions_have_their_own_keys_and_seal_conflict_copies(sites, key, other_key, tmp_path):
    primary, secondary = sites("home", options=("--key-file", key)), sites("away", options=("--key-file", other_key))
    plain = sites("plain")
    assert plain.refusal("region add", "--token", primary.region_token()) == "region-refused"
    assert secondary.refusal("region add", "--token", plain.region_token()) == "region-refused"
    secondary.enter(primary)
    primary_path, secondary_path = primary.mount(), secondary.mount()
    files = write_marked_files(primary_path)
    wait_until_same(primary_path, secondary_path)
    secondary.unmount()
    secondary.stop()
    unshipped = write_marked_files(primary_path, 1)
    primary.unmount()
    primary.stop()
    secondary.serve()
    secondary.request("region promote", "--force")
    primary.serve()
    wait_until(lambda: primary.request("conflict ls", check=False).get("branches"), "the former primary keeps a branch")
    (branch,) = primary.request("conflict ls", check=False)["branches"]
    assert {f"/{path}" for path in unshipped} <= set(branch["files"])
    assert leaks(primary.data, secondary.data) == []
    extracted = primary.request("conflict extract", branch["id"], tmp_path / "out")["path"]
    assert_files(Path(extracted), unshipped)
    assert_files(secondary.mount(), files)


def test_the_bucket_and_the_database_hold_no_plaintext(url, volumes, key, other_key):
    with postgres_server() as postgres:
        database, first, second = postgres.new_database(), volumes(), volumes()
        options = ("--brick", url, "--metadata", database)
        files = write_marked_files(first.mount(*options, "--key-file", key))
        assert_files(first.remount(), files)
        first.request("key rotate", "--key-file", other_key)
        durably(first.path / "last", b"PLANTED7Q")
        name, prefix = parse_s3_url(url)
        with closing(S3Bucket(name)) as bucket:
            stored = [bucket.get(prefix + object_key, 1 << 24) or b"" for object_key in keys_below(url)]
        rows = [bytes(row[0]) for row in query(database, "SELECT records FROM dwfs_log")]
        assert len(stored) > 4
        assert rows
        assert not any(map(holds_marker, stored + rows))
        assert leaks(first.data) == []

        owner = query(database, "SELECT token FROM dwfs_volumes")
        for wrong in ((), ("--key-file", key)):
            done = dwd("serve", "--json", "--data", second.data, *options, *wrong, check=False)
            assert json.loads(done.stdout)["error"]["code"] == "wrong-key"
        assert query(database, "SELECT token FROM dwfs_volumes") == owner
        first.unmount()
        first.kill_daemon()
        assert_files(second.mount(*options, "--key-file", other_key), files | {"last": b"PLANTED7Q"})
        second.unmount()
        second.stop_daemon()
