"""One worker's use of the kernel connection: mounting or adopting it, the request loop, and the unmount."""

import logging
import os
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import pyfuse3
import trio

from dwd.model.errors import DwError, Fault
from dwfs.client.client import Client
from dwfs.client.fd_poller import FdPoller
from dwfs.client.timeout_policy import HardMode
from dwfs.config import MountOptions
from dwfs.engine.assembly import Engine
from dwfs.engine.kernel_notify import NOTICES
from dwfs.fuse import _shim, init_hook, request_wait
from dwfs.fuse.hard_mount import soften_when_unmounted
from dwfs.fuse.init_flags import DIRECT_IO_ALLOW_MMAP, HAS_EXPIRE_ONLY, extended_offer
from dwfs.fuse.init_hook import InitRelay
from dwfs.fuse.invalidation import KernelInvalidator
from dwfs.fuse.mount_flags import forbid_symlinks
from dwfs.fuse.operations import Operations
from dwfs.fuse.pause import pause
from dwfs.fuse.request_wait import RequestWait
from dwfs.fuse.shim import ShimRequests
from dwfs.fuse.split_writes import wait_for_writer
from dwfs.fuse.unanswered import is_connected, is_unanswered
from dwfs.handover.channel import Term
from dwfs.handover.orders import Orders
from dwfs.mounts import detach, device_of_mount
from dwfs.supervisor import DEVICE

_WORKERS_MAX: Final = 180  # wait; well above BACKGROUND_REQUESTS_MAX in _shim.c. Each can keep a 1 MiB buffer.
_TAKEOVER_S_MAX: Final = 20.0
_LOCKED_TAKEOVER_S_MAX: Final = 2.5  # the locks of a disconnected mount expire after 3 to 4 s

log = logging.getLogger("dwfs")


class KernelSession:
    """The libfuse session. It begins with `mount` or `adopt`, and ends with `unmount` or `leave`."""

    _requests: RequestWait
    _descriptor: int

    def __init__(
        self, mountpoint: Path, term: Term, operations: Operations, shim: ShimRequests, poller: FdPoller
    ) -> None:
        self._mountpoint, self._term = mountpoint, term
        self._operations, self._shim, self._poller = operations, shim, poller
        self._relay: InitRelay | None = None
        self.init = b""  # the kernel's INIT request, if it could be read
        self.can_resume = True  # whether another worker could find the unanswered requests

    def mount(self, source: str, options: MountOptions) -> None:
        """Mount the file system, in place of the previous term's dead mount if there is one. Raises Fault."""
        if self._term.device:
            detach(self._mountpoint, self._term.device)
        self._open(str(self._mountpoint), source, options)
        try:
            self._install()
            if not options.symfollow:
                forbid_symlinks(self._mountpoint, options)
        except Fault:
            pyfuse3.close(unmount=True)
            raise
        self._term.keep(DEVICE, self._descriptor)
        self._term.device = device_of_mount(self._mountpoint)
        relay = self._relay = init_hook.install(self._descriptor)
        self.init = b"" if relay is None else relay.init
        self.can_resume = relay is not None and is_unanswered(relay.kernel, relay.init)

    def adopt(self, source: str, options: MountOptions, repeated: deque[bytes]) -> None:
        """Continue the previous term's connection, beginning with its INIT and unanswered requests. Raises Fault."""
        self._open(f"/dev/fd/{self._term.descriptors.pop(DEVICE)}", source, options)
        self._install()
        self.init, self._requests.repeated = repeated[0], repeated

    def _open(self, target: str, source: str, options: MountOptions) -> None:
        self._shim.configure(forwards_locks=not options.local_locks)
        try:
            pyfuse3.init(self._operations, target, options.for_fuse(source))
        except RuntimeError as error:
            raise Fault(
                f"cannot mount {self._mountpoint}: {error}; see the log for the output of fusermount3"
            ) from error

    def _install(self) -> None:
        self._shim.check_active()
        if (installed := request_wait.install(self._poller, self._shim.serve)) is None:
            raise Fault(f"cannot mount {self._mountpoint}: pyfuse3 {pyfuse3.__version__} is not supported")
        self._requests, self._descriptor = installed

    def attach(self, engine: Engine, hard: HardMode | None, nursery: trio.Nursery) -> None:
        """Let the engine notify the kernel."""
        offer = extended_offer(self.init)
        invalidator = KernelInvalidator(self._descriptor, expires_names=bool(offer & HAS_EXPIRE_ONLY))
        engine.files.maps_direct = bool(offer & DIRECT_IO_ALLOW_MMAP)
        engine.appender.wait_for_writer = partial(wait_for_writer, self._descriptor)
        engine.pages.raise_size = invalidator.raise_size
        engine.kernel.attach(invalidator, nursery)
        NOTICES.is_ended = False
        if hard is not None:
            hard.harden()
            nursery.start_soon(soften_when_unmounted, hard, self._descriptor)

    async def serve(self, engine: Engine, client: Client, hard: HardMode | None, orders: Orders) -> bool:
        """Answer requests until the mount ends, and return False, or until it is paused for a successor."""
        async with self._diverting_reads(engine), trio.open_nursery() as nursery:
            releasing = trio.CancelScope()
            nursery.start_soon(self._shim.run)
            nursery.start_soon(_stop_when_ordered, orders, hard, releasing)
            nursery.start_soon(self._pause_when_ordered, engine, client, orders, releasing, nursery.cancel_scope)
            await pyfuse3.main(max_tasks=_WORKERS_MAX)
            nursery.cancel_scope.cancel()
        if self._relay is not None:
            self._relay.end()  # in case of a stop before INIT reached libfuse
        return bool(self._term.paused_at)

    @asynccontextmanager
    async def _diverting_reads(self, engine: Engine) -> AsyncIterator[None]:
        async with engine.native.serving(self._descriptor, self._requests.repeat) as reads:
            self._requests.native_reads = reads.pending
            _shim.divert_reads(reads.capsule(), self._requests.native_wait_rule)
            try:
                yield
            finally:
                _shim.divert_reads()

    async def _pause_when_ordered(
        self, engine: Engine, client: Client, orders: Orders, releasing: trio.CancelScope, serving: trio.CancelScope
    ) -> None:
        with releasing:
            while not self._term.paused_at:
                await orders.release.wait()
                try:
                    self._term.paused_at = await pause(engine, client, self._requests)
                except DwError as error:
                    log.warning("cannot reload: %s", error)
                    self._term.channel.report_failure(str(error))
            self._term.takeover_s_max = _LOCKED_TAKEOVER_S_MAX if engine.locks.may_be_taken else _TAKEOVER_S_MAX
            serving.cancel()

    def leave(self) -> None:
        """Close this process's end of the connection."""
        if DEVICE in self._term.descriptors:  # it was never adopted
            os.close(self._term.descriptors.pop(DEVICE))
        else:
            self._requests.uninstall()
            pyfuse3.close(unmount=False)

    def unmount(self) -> None:
        """End the connection, and unmount unless that has happened or the connection was aborted. Raises Fault."""
        self._term.channel.call({"type": "ending"})
        is_mounted = is_connected(self._term.descriptors.get(DEVICE) or self._descriptor)
        self.leave()
        if is_mounted:
            detach(self._mountpoint, self._term.device)


async def _stop_when_ordered(orders: Orders, hard: HardMode | None, releasing: trio.CancelScope) -> None:
    await orders.stop.wait()
    releasing.cancel()
    if hard is not None:
        hard.soften()  # the handlers must end
    await NOTICES.end()
    pyfuse3.terminate()
