"""Link traffic of the full resync that follows when a region was offline for longer than the outbox covers."""

import os
import time
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.units import KIB, MIB
from tests.harness.sizes import size
from tests.mount.volume import wait_until
from tests.regions import short_outbox
from tests.regions.sites import Site

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_DIRECTORIES, _FILES = 10, size(10, 100)  # files per directory
_SMALL, _LARGE = 4 * KIB, 16 * MIB
_IDLE_BYTES_PER_S: Final = 256  # allowance for probes, gossip and confirmations, which cross a link regardless
_FELL_BACK: Final = "no longer reaches back"
_SYNCED: Final = "full resync from region 1 is complete"
_NONE_DIFFER: Final = "compared with region 1: 0 inodes differ"
_EQUAL: Final = f"{_NONE_DIFFER}, 0 changed meanwhile"


def _primary_with_short_outbox(sites: Callable[[str], Site]) -> Site:
    primary = sites("home")
    primary.stop()
    primary.module = short_outbox.__name__
    primary.serve()
    return primary


@pytest.fixture
def synced(sites: Callable[[str], Site]) -> tuple[Site, Site]:
    """Two synchronized regions with many small files and one large file."""
    primary, secondary = _primary_with_short_outbox(sites), sites("away")
    primary_mount = primary.mount()
    for directory in range(_DIRECTORIES):
        (primary_mount / str(directory)).mkdir()
        for name in range(_FILES):
            (primary_mount / f"{directory}/{name}").write_bytes(os.urandom(_SMALL))
    (primary_mount / "large").write_bytes(os.urandom(_LARGE))
    primary.unmount()
    secondary.enter(primary)
    _wait_until_compared(secondary, 0)
    primary.mount()
    return primary, secondary


def _wait_until_compared(secondary: Site, log_offset: int, expected_message: str = _EQUAL) -> None:
    """Wait until a full resync has completed and the comparison after it has found the Merkle trees equal."""
    wait_until(
        lambda: expected_message in secondary.log[log_offset:].partition(_SYNCED)[2],
        "the resync and the comparison are complete",
        180,
    )
    assert secondary.log[log_offset:].count(_SYNCED) == 1, "the comparison found a difference to repair"


def _overflow_outbox(primary: Site) -> None:
    """Make changes of every kind, more than the outbox holds."""
    primary_mount = primary.path
    for directory in range(short_outbox.ROWS):
        (primary_mount / f"{directory}/1").write_bytes(os.urandom(_SMALL))
    with (primary_mount / "large").open("r+b") as file:
        file.seek(_LARGE // 2)
        file.write(os.urandom(_SMALL))
        file.flush()
        os.fsync(file.fileno())
    (primary_mount / "0/2").unlink()
    (primary_mount / "0/3").rename(primary_mount / "1/moved")
    (primary_mount / "0/4").chmod(0o600)
    (primary_mount / "9").rename(primary_mount / "8/below")


def _run_while_disconnected(primary: Site, secondary: Site, work: Callable[[], object]) -> tuple[int, int]:
    """Run `work` with the link cut. Return the log length and the link's byte count just before reconnecting."""
    primary.wire.sever()
    work()
    primary.unmount()
    marks = len(secondary.log), primary.wire.bytes
    primary.wire.repair()
    return marks


def _bytes_to_catch_up(
    primary: Site, secondary: Site, log_offset: int, bytes_before: int, expected_message: str = _EQUAL
) -> float:
    """Wait for the resync and the comparison. Return their traffic, less the idle traffic of the time they took."""
    began = time.monotonic()
    _wait_until_compared(secondary, log_offset, expected_message)
    return primary.wire.bytes - bytes_before - (time.monotonic() - began) * _IDLE_BYTES_PER_S


@pytest.mark.long
def test_resync_sends_only_differences_and_resumes_after_a_link_cut(synced: tuple[Site, Site]) -> None:
    """First a few changes in a large tree, then four segments of data with a link cut during the last."""
    primary, secondary = synced
    log_offset, bytes_before = _run_while_disconnected(primary, secondary, lambda: _overflow_outbox(primary))
    transferred_bytes = _bytes_to_catch_up(primary, secondary, log_offset, bytes_before)
    assert _FELL_BACK in secondary.log[log_offset:]
    assert transferred_bytes < 64 * KIB  # 36 KiB were written, of more than 16 MiB

    def work() -> None:
        (primary.path / "new").write_bytes(os.urandom(4 * SEGMENT_BYTES_MAX))
        for name in range(short_outbox.ROWS):
            (primary.path / f"behind-{name}").touch()

    primary.mount()
    primary.wire.rate = 2 * SEGMENT_BYTES_MAX
    log_offset, bytes_before = _run_while_disconnected(primary, secondary, work)
    wait_until(
        lambda: primary.wire.bytes - bytes_before > 3.5 * SEGMENT_BYTES_MAX, "most of the data is transferred", 60
    )
    primary.wire.sever()
    wait_until(
        lambda: "full resync is waiting for region 1" in secondary.log[log_offset:], "the resync has detected the cut"
    )
    bytes_before = primary.wire.bytes
    primary.wire.repair()
    _wait_until_compared(secondary, log_offset)
    assert primary.wire.bytes - bytes_before < 1.1 * SEGMENT_BYTES_MAX  # only the segment that was in flight
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    for name in ("large", "new", "0/1", "1/moved"):  # the Merkle trees cover everything but file data
        assert (primary_mount / name).read_bytes() == (secondary_mount / name).read_bytes()


@pytest.mark.long
def test_resync_does_not_send_unchanged_inodes(sites: Callable[[str], Site]) -> None:
    """Five of 20,000 files have changed. The traffic includes the comparison that follows the resync.

    The second round adds an active-active directory that changed in the disconnected region.
    """
    primary, secondary = _primary_with_short_outbox(sites), sites("away")
    primary_mount = primary.mount()
    for directory in range(200):
        (primary_mount / str(directory)).mkdir()
        for name in range(_FILES):
            os.mknod(primary_mount / f"{directory}/{name}")
    primary.unmount()
    secondary.enter(primary)
    _wait_until_compared(secondary, 0)
    primary_mount, changed = primary.mount(), [f"{directory}/7" for directory in range(0, 200, 40)]

    def work(content: bytes) -> None:
        for name in changed:
            (primary_mount / name).write_bytes(content)
            (primary_mount / name).chmod(0o640)
            os.setxattr(primary_mount / name, "user.a", b"b")

    log_offset, bytes_before = _run_while_disconnected(primary, secondary, lambda: work(b"changed"))
    transferred_bytes = _bytes_to_catch_up(primary, secondary, log_offset, bytes_before)
    assert _FELL_BACK in secondary.log[log_offset:]
    assert transferred_bytes < 16 * KIB
    secondary_mount = secondary.mount()
    assert {(secondary_mount / name).read_bytes() for name in changed} == {b"changed"}

    (primary.mount() / "shared").mkdir()
    primary.request("geo mode", "/shared", "active-active")
    wait_until(lambda: secondary.request("geo ls")["realms"][-1]["mode"] == "active-active", "the mode is replicated")
    # An unacknowledged active-active row would keep the outbox from dropping the later ones.
    wait_until(lambda: not primary.rows()["away"].rpo_seconds, "the mode is acknowledged")

    def work_on_both_sides() -> None:
        work(b"again")
        (secondary_mount / "shared/of away").mkdir()

    log_offset, bytes_before = _run_while_disconnected(primary, secondary, work_on_both_sides)
    # the new directory may still be in flight
    transferred_bytes = _bytes_to_catch_up(primary, secondary, log_offset, bytes_before, _NONE_DIFFER)
    assert _FELL_BACK in secondary.log[log_offset:]
    assert transferred_bytes < 16 * KIB
    wait_until(
        lambda: {(secondary_mount / name).read_bytes() for name in changed} == {b"again"},
        "the mount shows the new content",
    )
    # none of them is active-active
    assert f"and this region differ in {len(changed)} inodes" in secondary.log[log_offset:]
    wait_until((primary.mount() / "shared/of away").exists, "the directory is replicated")
