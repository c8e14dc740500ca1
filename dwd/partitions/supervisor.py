"""The supervision of a node's group processes: one runs for each group that is placed on the node."""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

import attrs
import trio

from dwd.model.errors import DwError
from dwd.partitions.groups import Groups
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.aligned_ticks import tick_after
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Backoff, Wakeup
from dwd.wire import health
from dwd.wire.group_messages import GroupSettings, GroupStart
from dwd.wire.health import Symptom

_log = logging.getLogger("dwd.partitions")
_POLL_S: Final = 1.0
_RESTART_S: Final = (0.2, 30.0)  # the delay doubles while a process keeps failing
_STEADY_S: Final = 60.0
REFUSED_STATUS: Final = 3  # the exit status of a process whose directory does not match the volume


class GroupProcess(Protocol):
    """A running group process."""

    async def configure(self, settings: GroupSettings) -> None:
        """Send new settings, unless the process has exited."""

    async def wait(self) -> int:
        """Wait until the process exits, and return its status."""

    async def stop(self) -> None:
        """Stop the process cleanly, or else kill it. This is not cancellable."""


class GroupHost(Protocol):
    """This node's processes and files."""

    def generation(self) -> object:
        """Return a value that changes when the group processes must be restarted, as when a brick is added."""

    def settings(self, group: int) -> GroupSettings:
        """Return a group's current settings."""

    def start_message(self, group: int) -> GroupStart:
        """Return what a group's process is started with."""

    async def start(self, message: GroupStart) -> GroupProcess:
        """Start a process. Raises DwError."""

    async def stored(self) -> set[int]:
        """Return the groups that have files on this node."""

    async def remove(self, group: int) -> None:
        """Delete a group's files from this node. Raises DwError."""


@attrs.define(eq=False)
class Supervisor:
    """A task of every node. It needs no leader, except to delete the files of a replica."""

    _metadata: Metadata
    _groups: Groups
    _host: GroupHost
    _is_in_use: Callable[[], bool]
    _wake: Wakeup = attrs.field(factory=Wakeup, init=False)
    _kept: dict[int, trio.CancelScope] = attrs.field(factory=dict, init=False)
    _refused: set[int] = attrs.field(factory=set, init=False)
    _is_stopping: bool = attrs.field(default=False, init=False)

    def wake(self) -> None:
        """Signal that a placement has changed."""
        self._wake.set()

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each replica that has refused to start."""
        for group in sorted(self._refused):
            text = (
                f"DATA/groups/{group} is an old copy or belongs elsewhere (see the log): stop the daemon and put the "
                "current directory back. If that is lost, run `dwd recover`"
            )
            yield Symptom(health.GROUP_UNAVAILABLE, f"group {group} on node {self._groups.node}", text)

    def _wanted(self) -> set[int]:
        placed = (
            group for group, placement in self._groups.placements().items() if self._groups.node in placement.running
        )
        return set() if self._is_stopping else set(placed)

    async def run(self) -> None:
        """Keep the processes running until cancelled."""
        async with trio.open_nursery() as nursery:
            await run_loop("group-supervisor", partial(self._reconcile, nursery))

    async def _reconcile(self, nursery: trio.Nursery) -> None:
        wanted = self._wanted()
        for group in wanted - self._kept.keys():
            self._kept[group] = trio.CancelScope()
            nursery.start_soon(self._keep, group)
        for group in self._kept.keys() - wanted:
            self._kept[group].cancel()
        if self._is_in_use() and not self._is_stopping:
            with trio.move_on_after(_POLL_S):
                await self._remove_unwanted()
        await self._wake.wait()

    async def stop(self) -> None:
        """Stop all processes, while this node still serves their peers and bricks."""
        self._is_stopping = True
        self.wake()
        while self._kept:  # noqa: ASYNC110 - each process has a time limit
            await trio.sleep(_POLL_S / 50)

    async def _remove_unwanted(self) -> None:
        """Delete the replicas that the root group has placed elsewhere. Files of an unknown group are left alone."""
        try:
            for group in (
                await self._host.stored() & self._groups.placements().keys() - self._wanted() - self._kept.keys()
            ):
                await self._metadata.refresh()  # an earlier placement may have been replayed
                if group not in self._wanted():
                    with trio.CancelScope(shield=True):
                        await self._host.remove(group)
                    _log.info("removed this node's replica of group %d", group)
        except DwError as failure:
            _log.warning("cannot remove a former replica yet: %s", failure)

    async def _keep(self, group: int) -> None:
        try:
            with self._kept[group]:
                await run_loop("group-process", partial(self._run_and_pause, group, Backoff(*_RESTART_S)))
        finally:
            del self._kept[group]
            self._refused.discard(group)
            self.wake()

    async def _run_and_pause(self, group: int, backoff: Backoff) -> None:
        began, problem = trio.current_time(), await self._run_once(group)
        if group in self._refused:
            await trio.sleep_forever()
        if problem:
            if trio.current_time() - began > _STEADY_S:
                backoff.reset()
            delay_s = backoff.next_s()
            _log.error("the process of group %d %s; restarting it in %.1f s", group, problem, delay_s)
            await trio.sleep(delay_s)

    async def _run_once(self, group: int) -> str:
        """Run a process, and return why it ended, or "" if it was stopped in order to restart it."""
        generation = self._host.generation()
        try:
            message = self._host.start_message(group)
            process = await self._host.start(message)
        except DwError as failure:
            return f"could not be started: {failure}"
        settings = message.settings
        try:
            while self._host.generation() == generation:
                with trio.move_on_at(tick_after(trio.current_time(), _POLL_S)):  # also on a dormant node
                    if (status := await process.wait()) == REFUSED_STATUS:
                        self._refused.add(group)
                    return f"exited with status {status}"
                if (current := self._host.settings(group)) != settings:
                    settings = current
                    await process.configure(settings)
        finally:
            await process.stop()
        return ""
