"""What applications see of our failures."""

import errno

import pyfuse3
import pytest

from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NoSpace, Unreachable
from dwfs.client.replies import DaemonFault
from dwfs.client.waits import Interrupted
from dwfs.engine.metrics import METERS
from dwfs.fuse import errno_map
from dwfs.fuse.errno_map import answering, errno_of


@pytest.mark.parametrize(
    ("error", "number"),
    [
        (NamespaceRefusal(errno.ENOTEMPTY), errno.ENOTEMPTY),
        (NoSpace("full"), errno.ENOSPC),
        (Unreachable("away"), errno.EIO),
        (Interrupted("a signal"), errno.EINTR),
        (DaemonFault("segment-lost", errno.EIO, "lost"), errno.EIO),
        (DaemonFault("odd", 0, "no errno"), errno.EIO),
        (BadRequest("ours"), errno.EIO),
    ],
)
async def test_every_failure_has_an_errno(error: DwError, number: int) -> None:
    """POSIX's own are passed on; what concerns the daemon and not the request is EIO."""
    assert errno_of(error) == number

    @answering
    async def lookup() -> None:
        raise error

    with pytest.raises(pyfuse3.FUSEError) as raised:
        await lookup()
    assert raised.value.errno == number


async def test_a_bug_is_not_turned_into_an_errno() -> None:
    """Only Refusals and Faults are answers."""

    @answering
    async def lookup() -> None:
        raise KeyError("bug")

    with pytest.raises(KeyError):
        await lookup()


async def test_what_a_handler_does_is_metered(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request falls into the bucket of its time; one that failed counts as such, an answer of POSIX does not."""
    times = iter((1.0, 1.0003, 1.0003, 2.0, 2.0, 3.0, 99.0))
    monkeypatch.setattr(errno_map, "perf_counter", lambda: next(times))
    meter = METERS["rmdir"]
    before = meter.read()
    failures: list[DwError | None] = [None, NamespaceRefusal(errno.ENOENT), Unreachable("away")]

    @answering
    async def rmdir() -> None:
        failure = failures.pop(0)
        if failure is not None:
            raise failure

    await rmdir()
    for _ in range(2):
        with pytest.raises(pyfuse3.FUSEError):
            await rmdir()
    now = meter.read()
    added = [count - old for count, old in zip(now.counts, before.counts, strict=True)]
    assert (added[0], added[3], added[-1], sum(added)) == (1, 1, 1, 3)
    assert (now.failed - before.failed, round(now.seconds - before.seconds, 3)) == (1, 96.0)
