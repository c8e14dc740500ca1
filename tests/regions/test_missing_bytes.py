"""The primary is lost while other regions lack some of its file data."""

import os
from unittest.mock import patch

import pytest
import trio

from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.units import KIB, MIB
from tests.cluster.simulated import health_codes, start
from tests.system_simulation.deployment import start_region
from tests.system_simulation.history import HISTORY
from tests.system_simulation.inspection import record_daemons
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import GeoRegion, hang, lose, restore_links, settle, start_regions

pytestmark = pytest.mark.long

_PAGE = 4 * KIB


def _lacks_data(region) -> bool:
    return "DWFS_BYTES_MISSING" in health_codes(region.nodes[0])


def _write(region, path: str, data: bytes, offset: int = 0) -> None:
    with region.mount.open(path, os.O_WRONLY | os.O_CREAT) as file:
        file.write(data, offset)
        file.fsync()


def _read_page(region, offset: int) -> bytes:
    with region.mount.open("/file") as file:
        return file._call.request("read", file._handle, offset, _PAGE)


def _lose_the_primary(primary, *secondaries) -> None:
    """Kill the primary after the secondaries apply a write whose shards are lost, but not the one that replaces it."""
    (node,) = primary.nodes
    before = {shard for brick in node.bricks for shard in brick.glob("shards/*/*")}
    lose(primary)
    for _ in range(2):
        primary.begin_write("/file", os.urandom(MIB))
    node.stop()
    for shard in {shard for brick in node.bricks for shard in brick.glob("shards/*/*")} - before:
        shard.unlink()
    start(node)
    restore_links()
    wait_until(lambda: all(map(_lacks_data, secondaries)), "the secondaries have applied the first write")
    node.kill()


@simulated
def test_a_promoted_region_restores_shadowed_acknowledged_data():
    (primary, secondary), old = start_regions("east", "west", level="quorum"), os.urandom(MIB)
    _write(primary, "/file", old)
    primary.mount.unmount()
    _lose_the_primary(primary, secondary)
    secondary.dwd("region promote")
    wait_until(lambda: not _lacks_data(secondary), "the shadowed data is restored")
    assert secondary.mount.read_file("/file") == old


@simulated
def test_forwarded_writes_into_missing_data_reach_a_quorum():
    """They succeed at level quorum, although neither region will ever have the rest of the file."""
    primary, *others = _, successor, third = start_regions("east", "west", "south")
    primary.dwd("geo writes", "/", "forward")
    assert primary.make("/file")
    _lose_the_primary(primary, *others)
    assert "`dwd fsck` lists the files" in successor.dwd("region promote")["warning"]
    successor.dwd("geo level", "/", "quorum")
    settle(*others)
    _write(third, "/file", page := os.urandom(_PAGE), 16 * _PAGE)
    _write(third, "/file", b"x", 32 * _PAGE + 1)
    for region in others:
        assert _read_page(region, 16 * _PAGE) == page
        for offset in (0, 17 * _PAGE, 32 * _PAGE):
            with pytest.raises(OSError, match="Input/output error"):
                _read_page(region, offset)
    _write(third, "/file", content := os.urandom(MIB))
    assert all(region.mount.read_file("/file") == content for region in others)
    wait_until(lambda: not any(map(_lacks_data, others)), "nothing is missing")


def _resyncing(contents: dict[str, bytes]):
    """Return a primary with these files, a region whose resync waits for their data, and an event to end that."""
    record_daemons()
    primary, secondary = (start_region(GeoRegion(name), 1) for name in ("east", "west"))
    primary.mount.mkdir("/folder")
    for name, content in contents.items():
        _write(primary, f"/folder/{name}", content)
    released, fetch = trio.Event(), SourceRegion.fetch

    async def fetch_later(*arguments):
        await released.wait()
        return await fetch(*arguments)

    SourceRegion.fetch = fetch_later
    token = primary.dwd("region token create", *primary.listen_options)["token"]
    secondary.dwd("region add", "--token", token, *secondary.listen_options)
    wait_until(lambda: released.statistics().tasks_waiting, "the data transfer has started")
    return primary, secondary, released


@simulated
def test_a_full_resync_fetches_the_data_of_files_that_change_during_it():
    """A region that is promoted right after the resync, before any later change arrives, can read every file."""
    contents = {f"{name:02}": os.urandom(SEGMENT_BYTES_MAX) for name in range(11)}  # more than are fetched at once
    primary, successor, released = _resyncing(contents)
    primary.mount.unlink("/folder/09")
    _write(primary, "/folder/10", os.urandom(SEGMENT_BYTES_MAX))
    sleep(90)  # by then the shards of a dead segment are deleted, unless they are pinned
    with patch.object(FeedClient, "run", hang):
        successor.run(released.set)
        wait_until(lambda: any("resync from region 1 is complete" in line for _, line in HISTORY.lines), "it has ended")
        primary.nodes[0].kill()
    successor.dwd("region promote")
    assert successor.mount.listdir("/folder") == list(contents)
    assert [name for name, content in contents.items() if successor.mount.read_file(f"/folder/{name}") != content] == []


@simulated
def test_forced_promotion_during_resync_leaves_an_intact_tree():
    """Data that had not arrived is reported as missing until it is overwritten.

    When the old primary returns, it quarantines what it had and converges with the new one.
    """
    content = os.urandom(3 * SEGMENT_BYTES_MAX)
    primary, secondary, released = _resyncing({"large": content})
    assert not _lacks_data(secondary)
    (node,) = primary.nodes
    node.stop()
    secondary.run(released.set)
    with pytest.raises(CommandFailed, match="--force"):
        secondary.dwd("region promote")
    assert "may mix two points in time" in secondary.dwd("region promote", "--force")["warning"]
    directory, file = (f"/{name}" for name in secondary.mount.listdir("/"))
    errors = [row for row in secondary.dwd("fsck")["findings"] if row["severity"] != "info"]
    assert [(row["code"], row["subject"]) for row in errors] == [("missing-bytes", file)]
    assert {directory[:12], file[:12]} == {"/lost+found-"}
    wait_until(lambda: _lacks_data(secondary), "health reports the missing data")
    with pytest.raises(OSError, match="Input/output error"):
        secondary.mount.read_file(file)
    _write(secondary, file, content[::-1])
    _write(secondary, "/afterwards", b"written at the new home")
    start(node)
    wait_until(lambda: primary.find("/afterwards"), "the old primary follows")
    settle(primary, secondary)
    assert primary.mount.listdir("/") == secondary.mount.listdir("/")
    assert (primary.mount.read_file(file) == content[::-1], primary.read("/afterwards")[:7]) == (True, b"written")
    assert [kept.read_bytes() == content for kept in node.data.glob("unshipped/*/folder/large")] == [True]
