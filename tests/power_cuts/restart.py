"""Starts a node on the image that a power cut left and reads its whole tree, with real adapters in this process."""

import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

import attrs
import trio

from dwd.daemon.config import ServeOptions
from dwd.daemon.node import open_node
from dwd.daemon.wiring.node import Node
from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.namespace import queries
from dwd.statemachine.schema.state import State
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.registry import FsckRequest

_START_S_MAX: Final = 200.0  # catches a start that waits forever; generous because the machine may be busy
_BLOCKED_S_MAX: Final = 250.0  # catches a start that blocks the event loop


@attrs.frozen
class VisibleFile:
    """What a mount shows at a path."""

    kind: str  # f(ile), d(irectory), l(ink)
    links: int
    content: bytes  # for a symbolic link, its target
    xattrs: Mapping[bytes, bytes]


@attrs.frozen
class Restarted:
    """A volume after a restart: all of its paths, and the findings of fsck."""

    paths: Mapping[bytes, VisibleFile]
    findings: tuple[str, ...]


def restart(options: ServeOptions) -> Restarted:
    """Start a node, read everything, and stop it. Raises any error that prevents the node from starting."""
    with _without_threads(), _alarm_timeout():
        return trio.run(_restart, options)


@contextmanager
def _alarm_timeout() -> Iterator[None]:
    """Raise TimeoutError from a signal handler: without threads, a blocking call would stall the event loop."""

    def on_alarm(*_: object) -> None:
        raise TimeoutError(f"a node did not come up for {_BLOCKED_S_MAX:.0f} s")

    handler = signal.signal(signal.SIGALRM, on_alarm)
    remaining, _ = signal.setitimer(signal.ITIMER_REAL, _BLOCKED_S_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, remaining)
        signal.signal(signal.SIGALRM, handler)


@contextmanager
def _without_threads() -> Iterator[None]:
    """Run worker thread calls inline. Nothing else needs to run concurrently, and thread switches are slower."""

    async def run_inline(call: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    def directly(call: Callable[..., object], *arguments: object, **_: object) -> object:
        return call(*arguments)

    with (
        patch.object(trio.to_thread, "run_sync", run_inline),
        patch.multiple(trio.from_thread, run_sync=directly, check_cancelled=lambda: None),
    ):
        yield


async def _restart(options: ServeOptions) -> Restarted:
    with trio.fail_after(_START_S_MAX):
        async with open_node(options) as node, trio.open_nursery() as nursery:
            nursery.start_soon(node.run_for_fsck)
            report = await node.admin.fsck.run(FsckRequest(), _ignore)
            found = Restarted(
                await _paths(node),
                tuple(f"{finding.code}: {finding.subject}: {finding.detail}" for finding in report.findings),
            )
            nursery.cancel_scope.cancel()
    return found


def _ignore(_: Progress) -> None:
    """Discard a progress report."""


async def _paths(node: Node) -> dict[bytes, VisibleFile]:
    state = node.mount_services.metadata.state
    found: dict[bytes, VisibleFile] = {}
    directories = [(b"", ROOT)]
    while directories:
        prefix, number = directories.pop()
        for name, child in _entries(state, number):
            path = prefix + name
            found[path] = await _read_file(node, state, child)
            if found[path].kind == "d":
                directories.append((path + b"/", child))
    return found


def _entries(state: State, directory: InodeNumber) -> list[tuple[bytes, InodeNumber]]:
    listed, complete = queries.list_directory(state, directory, 0, 1 << 20)
    assert complete
    return [(entry.name, entry.inode.number) for entry in listed]


async def _read_file(node: Node, state: State, number: InodeNumber) -> VisibleFile:
    inode = state.inode(number)
    xattrs = {name: state.find_xattr(number, name) or b"" for name in queries.list_xattrs(state, number)}
    if inode.is_directory:
        return VisibleFile("d", inode.links, b"", xattrs)
    if inode.is_symlink:
        return VisibleFile("l", inode.links, inode.target, xattrs)
    return VisibleFile("f", inode.links, bytes(await node.mount_services.reader.read(number, 0, inode.size)), xattrs)
