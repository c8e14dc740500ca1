"""The handlers of fallocate, lseek and copy_file_range, which arrive through the shim."""
# ruff: noqa: FBT001  `answering` passes only positional arguments

from dwfs.client.operation_deadlines import SuspendedDeadline
from dwfs.engine.allocation import Allocation
from dwfs.engine.auditor import Auditor
from dwfs.fuse.errno_map import fuse_handler
from dwfs.fuse.shim import ShimRequests, caller_of


class AllocationOperations:
    """The FUSE operations on extents, each forwarded to the engine."""

    def __init__(self, allocation: Allocation, auditor: Auditor) -> None:
        self._allocation = allocation
        self._auditor = auditor

    def register(self, shim: ShimRequests) -> None:
        """Register the handlers."""
        shim.register("fallocate", lambda request, args: self.fallocate(args[0], args[1:], _is_root(request)))
        shim.register("lseek", lambda _, args: self.lseek(*args))
        shim.register(
            "copy_file_range", lambda request, args: self.copy_file_range(args[0], args[1:], _is_root(request))
        )

    @fuse_handler
    async def fallocate(self, fh: int, arguments: tuple[int, ...], privileged: bool) -> None:
        """Extend a file, punch a hole or zero a range."""
        mode, offset, length = arguments
        await self._authorize(fh)
        with SuspendedDeadline():
            await self._allocation.allocate(fh, mode, offset, length, privileged=privileged)

    @fuse_handler
    async def lseek(self, fh: int, offset: int, whence: int) -> int:
        """Find the next data or hole."""
        await self._authorize(fh)
        with SuspendedDeadline():
            return await self._allocation.seek(fh, offset, whence)

    @fuse_handler
    async def copy_file_range(self, fh: int, arguments: tuple[int, ...], privileged: bool) -> int:
        """Clone a range into `fh`. After EOPNOTSUPP, the kernel copies it with reads and writes."""
        offset, source_fh, source_offset, length = arguments
        await self._authorize(fh, source_fh)
        with SuspendedDeadline():
            return await self._allocation.clone(fh, offset, source_fh, source_offset, length, privileged=privileged)

    async def _authorize(self, *handles: int) -> None:
        for fh in handles if self._auditor.is_active else ():
            await self._auditor.use(fh)


def _is_root(request: int) -> bool:
    return caller_of(request).uid == 0
