"""Cuts of all groups for a backup or a query, which another process reads with dwd.partitions.io.cut_files.

Every group first pins its state. The states are then copied to this node one at a time, when the reader asks for them.
Below cluster version 7 nothing is pinned, so each copy is as of its own time.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import trio

from dwd.daemon.store_copies import check_space, remove_copy, write_copy, write_pinned
from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import StoreFailed, first_error
from dwd.model.ids import VolumeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.core.cuts import CutsDisagree, check_served, groups_with_data, served_digest
from dwd.partitions.group_data import GroupData, Pin
from dwd.partitions.groups import Groups
from dwd.partitions.write_barrier import WriteBarrier
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metastore.pinned_state import PinnedState
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.concurrency import map_concurrently

_ATTEMPTS: Final = 8
_FIRST_DELAY_S: Final = 0.1  # doubles, so that the attempts outlast the pause of a move
_RENEWAL_S: Final = 5.0
_RELEASE_S: Final = 2.0  # a pin that is not released by then expires


@attrs.frozen
class CutSource:
    """The replica whose state is cut."""

    data_dir: DataDirectory
    volume: VolumeId
    consensus: Consensus
    metadata: Metadata

    async def pin_state(self) -> PinnedState:
        """Pin the state, with every change that its group has acknowledged. Raises DwError."""
        await self.metadata.refresh()
        await self.consensus.flush()
        await self.metadata.barrier()
        return await trio.to_thread.run_sync(PinnedState, self.data_dir.store, self.volume)


@asynccontextmanager
async def volume_cuts(
    source: CutSource, groups: Groups, path: Path, user: str, *, pause: bool
) -> AsyncIterator["VolumeCuts"]:
    """Pin cuts that have each partition exactly once. With `pause`, they are also consistent in causal order.

    `path` is the file for the root group's cut, and `user` names what needs it. Raises DwError.
    """
    other = path.with_name(f"{path.name}.group-{secrets.token_hex(8)}")
    cuts, state = (
        VolumeCuts(source, groups, GroupData(source.metadata, groups), path, other, user),
        source.metadata.state,
    )
    try:
        async with trio.open_nursery() as nursery:
            if state.partitions.spans_groups and state.version >= SPANNING_FEATURES:
                nursery.start_soon(run_periodic, "cut-renewal", _RENEWAL_S, cuts.renew)
                await cuts.pin(pause=pause)
            yield cuts
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as failures:
        raise first_error(failures) from None
    finally:
        await cuts.release()


@attrs.define(eq=False)
class VolumeCuts:
    """The cuts for one reader. Methods raise DwError."""

    _source: CutSource
    _groups: Groups
    _data: GroupData
    _root_path: Path
    _group_path: Path
    _user: str
    _root: PinnedState | None = None
    _pins: dict[int, Pin] = attrs.Factory(dict)

    async def pin(self, *, pause: bool) -> None:
        """Pin all groups, repeatedly while a partition is between two of them."""
        for attempt in range(1, _ATTEMPTS + 1):
            if pause:
                await WriteBarrier(self._source.metadata, self._groups).run(self._pin)
            else:
                await self._pin(ROOT_GROUP)
                await self._data.in_each(self._pin)
            assert self._root is not None
            try:
                await trio.to_thread.run_sync(self._root.read, self._check)
            except CutsDisagree:
                if attempt == _ATTEMPTS:
                    raise
            else:
                return
            await self.release()
            await trio.sleep(_FIRST_DELAY_S * 2**attempt / 2)

    async def _pin(self, group: int) -> None:
        if group == ROOT_GROUP:
            self._release_root()
            self._root = await self._source.pin_state()
            return
        if (earlier := self._pins.pop(group, None)) is not None:
            await self._data.renew(earlier, release=True)
        self._pins[group] = await self._data.pin(group)

    def _check(self, store: Store) -> None:
        root = State(store)
        check_served(root.partitions, ROOT_GROUP, served_digest(root.partitions))
        for group in {*groups_with_data(root), *self._pins}:
            check_served(root.partitions, group, self._pins[group].served if group in self._pins else "")

    async def write_root(self) -> None:
        """Write the root group's cut. The caller removes the file, also after a failure."""
        source, pinned = self._source, self._root
        if pinned is None:
            await source.consensus.flush()
            await trio.to_thread.run_sync(write_copy, source.data_dir, self._root_path, self._user)
        else:
            await trio.to_thread.run_sync(write_pinned, source.data_dir, pinned, self._root_path, self._user)
            self._release_root()

    async def fetch(self, group: int, heartbeat: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint) -> Path:
        """Replace the previous group's file with this group's cut, and return its path."""

        async def write(part: bytes) -> None:
            await trio.to_thread.run_sync(self._append, part)
            await heartbeat()

        if group not in self._pins and self._source.metadata.state.version >= SPANNING_FEATURES:
            raise CutsDisagree.on(group)  # the first split has just happened
        await self._discard()
        await self._data.read_cut(group, self._pins.pop(group, None), write)
        return self._group_path

    def _append(self, part: bytes) -> None:
        check_space(self._source.data_dir, len(part), self._user)
        try:
            self._group_path.touch(0o600)
            with self._group_path.open("ab") as file:
                file.write(part)
        except OSError as error:
            raise StoreFailed(f"{self._group_path}: {error.strerror}") from error

    async def _discard(self) -> None:
        await trio.to_thread.run_sync(remove_copy, self._group_path)

    async def renew(self) -> None:
        """Keep the pins from expiring."""
        with trio.move_on_after(_RENEWAL_S):
            await map_concurrently(list(self._pins.values()), self._data.renew)

    async def release(self) -> None:
        """Release the remaining pins, and remove the last group's file. This is not cancellable."""
        pins, self._pins = list(self._pins.values()), {}
        self._release_root()
        with trio.CancelScope(shield=True):
            with trio.move_on_after(_RELEASE_S):
                await map_concurrently(pins, partial(self._data.renew, release=True))
            await self._discard()

    def _release_root(self) -> None:
        if self._root is not None:
            self._root.close()
            self._root = None


def remove_cuts(path: Path, *others: Path) -> None:
    """Remove the files that a killed daemon has left. Raises StoreFailed."""
    remove_copy(path, *path.parent.glob(f"{path.name}.*"), *others)
