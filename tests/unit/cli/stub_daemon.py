"""An admin socket with scripted replies."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import trio

from dwd.model.errors import BrickFault, DataBusy
from dwd.servers.admin.server import AdminGateway, BoundAdminCommand, ShowProgress, bind
from dwd.system.net.unix_listener import open_listener, peer_of
from dwd.system.runtime.stall_timeout import StallTimeout
from dwd.wire.admin.registry import FSCK, STATISTICS, VERSION, FsckRequest, StatisticsRequest, VersionRequest
from dwd.wire.admin.reports import Finding, FsckReport, StatisticsReport, VersionReport
from tests.harness.time_limits import HANG_S

TIMEOUT = StallTimeout(lambda: "")
FINDING = Finding(code="lost-segment", severity="error", subject="segment 5", detail="gone", remedy="restore")
BAD = FsckReport(
    inodes=1, entries=1, extents=1, segments=1, shards=5, bytes_verified=9, findings_total=1, findings=(FINDING,)
)
GOOD = msgspec.structs.replace(BAD, findings_total=0, findings=())


async def statistics(request: StatisticsRequest, _: ShowProgress) -> StatisticsReport:
    """Reply, refuse or fail, depending on the component."""
    if request.component == "busy":
        raise DataBusy("declined")
    if request.component == "broken":
        raise BrickFault("brick 3 is gone")
    return StatisticsReport(values={"wal.records": 7})


async def fsck(request: FsckRequest, _: ShowProgress) -> FsckReport:
    """Report findings unless the check is metadata-only."""
    return GOOD if request.metadata_only else BAD


async def version(_request: VersionRequest, _: ShowProgress) -> VersionReport:
    """Report a fixed version."""
    return VersionReport(version="9.9.9", admin_protocol=1)


SERVED = (bind(STATISTICS, statistics), bind(FSCK, fsck), bind(VERSION, version))


@contextmanager
def daemon(directory: Path, served: tuple[BoundAdminCommand, ...] = SERVED) -> Iterator[None]:
    """Serve an admin socket in a thread."""
    ready = threading.Event()
    tokens: list[tuple[trio.lowlevel.TrioToken, trio.CancelScope]] = []

    async def run() -> None:
        gateway = AdminGateway(
            served,
            owner_uid=0,
            peer_of=peer_of,
            audit=lambda _: None,
            wall_clock_ns=lambda: 0,
            stall_timeout=TIMEOUT,
            observers=(),
            guards=(),
        )
        async with open_listener(directory, "dwd.sock") as listener:
            with trio.CancelScope() as scope:
                tokens.append((trio.lowlevel.current_trio_token(), scope))
                ready.set()
                await gateway.run(listener)

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    assert ready.wait(HANG_S)
    try:
        yield
    finally:
        token, scope = tokens[0]
        token.run_sync_soon(scope.cancel)
        thread.join()
