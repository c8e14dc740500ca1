"""Start a node over what a power cut left, and tell all that can be seen of it: the real adapters, in this process."""

import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

import attrs
import trio

from dwd.daemon.config import ServeOptions
from dwd.daemon.node import open_node
from dwd.daemon.wiring import Node
from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.namespace import queries
from dwd.statemachine.schema.state import State
from dwd.wire.admin.protocol import Progress

_START_S_MAX: Final = 200.0  # of one that waits for ever; a machine that is busy elsewhere takes its time
_BLOCKED_S_MAX: Final = 250.0  # of one that does not even come back to its loop


@attrs.frozen
class Shown:
    """What a mount shows under a path."""

    kind: str  # f(ile), d(irectory), l(ink)
    links: int
    content: bytes  # of a symbolic link: its target
    xattrs: Mapping[bytes, bytes]


@attrs.frozen
class Restarted:
    """A volume after a start: all of its paths, and what fsck found."""

    paths: Mapping[bytes, Shown]
    findings: tuple[str, ...]


def restart(options: ServeOptions) -> Restarted:
    """Start a node, look at everything, and end it. Raises whatever keeps the node from starting."""
    with _without_threads(), _bounded():
        return trio.run(_restart, options)


@contextmanager
def _bounded() -> Iterator[None]:
    """Raise TimeoutError wherever it stands: what would wait in a thread waits in the only one, and none ends that."""

    def too_long(*_: object) -> None:
        raise TimeoutError(f"a node did not come up for {_BLOCKED_S_MAX:.0f} s")

    handler = signal.signal(signal.SIGALRM, too_long)
    left, _ = signal.setitimer(signal.ITIMER_REAL, _BLOCKED_S_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, left)
        signal.signal(signal.SIGALRM, handler)


@contextmanager
def _without_threads() -> Iterator[None]:
    """What would be done in a thread is done at once: nothing else is to be done meanwhile, and a hop costs more."""

    async def at_once(call: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    def directly(call: Callable[..., object], *arguments: object, **_: object) -> object:
        return call(*arguments)

    with patch.object(trio.to_thread, "run_sync", at_once), patch.object(trio.from_thread, "run_sync", directly):
        yield


async def _restart(options: ServeOptions) -> Restarted:
    with trio.fail_after(_START_S_MAX):
        async with open_node(options) as node, trio.open_nursery() as nursery:
            nursery.start_soon(node.run_for_fsck)
            report = await node.answering.fsck.run(_ignore, read_bytes=True)
            found = Restarted(
                await _paths(node), tuple(f"{one.code}: {one.subject}: {one.detail}" for one in report.findings)
            )
            nursery.cancel_scope.cancel()
    return found


def _ignore(_: Progress) -> None:
    """Nobody looks on."""


async def _paths(node: Node) -> dict[bytes, Shown]:
    state = node.mount_services.metadata.state
    found: dict[bytes, Shown] = {}
    folders = [(b"", ROOT)]
    while folders:
        above, number = folders.pop()
        for name, child in _entries(state, number):
            path = above + name
            found[path] = await _show(node, state, child)
            if found[path].kind == "d":
                folders.append((path + b"/", child))
    return found


def _entries(state: State, folder: InodeNumber) -> list[tuple[bytes, InodeNumber]]:
    listed, complete = queries.list_directory(state, folder, 0, 1 << 20)
    assert complete
    return [(one.name, one.inode.number) for one in listed]


async def _show(node: Node, state: State, number: InodeNumber) -> Shown:
    inode = state.inode(number)
    xattrs = {name: state.find_xattr(number, name) or b"" for name in queries.list_xattrs(state, number)}
    if inode.is_directory:
        return Shown("d", inode.links, b"", xattrs)
    if inode.is_symlink:
        return Shown("l", inode.links, inode.target, xattrs)
    return Shown("f", inode.links, bytes(await node.mount_services.reader.read(number, 0, inode.size)), xattrs)
