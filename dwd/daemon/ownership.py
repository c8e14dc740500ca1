"""Ownership of a volume whose log is in PostgreSQL: registration, restart, takeover and return (ADR 50)."""

import logging
import os
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, TypeAlias

import trio
from msgspec.structs import replace

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.database_plan import DatabasePlan
from dwd.model.database_url import shown_database
from dwd.model.display import shown_bytes
from dwd.model.errors import (
    BadConfig,
    CorruptStore,
    CorruptWal,
    DatabaseUnavailable,
    DataBusy,
    DwError,
    Fenced,
    FormatTooNew,
    NoSpace,
    Standby,
    VolumeMismatch,
)
from dwd.model.escaping import shown_text
from dwd.model.ids import VolumeId
from dwd.ports import Wal
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.files.space import METADATA_RESERVE_BYTES
from dwd.storage.metastore.database_file import DatabaseLink, write_link
from dwd.storage.metastore.database_tls import database_tls_problem
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.log_database import LogDatabase, VolumeRow
from dwd.storage.metastore.log_follower import LogFollower, can_continue, is_ahead
from dwd.storage.metastore.log_shipper import TAKEOVER_S, LogShipper, lease_clock
from dwd.storage.metastore.wal_file import records_after
from dwd.storage.metastore.wal_shipped import ShippedWal
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import run_loop

_TOKEN_BYTES: Final = 16
_POLL_S: Final = 0.25
_FOLLOW_S: Final = 1.0
_FOLLOW_RETRY_S: Final = 30.0  # an attempt may download a checkpoint

# Runs while another daemon is the owner. It must not return.
StandBy: TypeAlias = Callable[["Ownership"], Awaitable[None]]

_log = logging.getLogger("dwd.daemon")


async def refuse_to_stand_by(ownership: "Ownership") -> None:
    """Raise Standby, for a command that cannot wait for a takeover."""
    raise Standby(f"the volume is served by {ownership.owner()}; run the command there")


class Ownership:
    """One daemon's ownership. Call acquire(), wrap() and begin() in this order while the node is opened."""

    def __init__(self, plan: DatabasePlan, data_dir: DataDirectory) -> None:
        self.name: Final = shown_database(plan.url)
        self.daemon: Final = this_daemon(data_dir.path)
        self.shipper: LogShipper | None = None
        self._plan = plan
        self._volume = plan.volume or VolumeId(b"")  # known once the volume is registered
        self._data_dir = data_dir
        self._token = secrets.token_bytes(_TOKEN_BYTES)
        self._row: VolumeRow | None = None  # as last seen
        self._wal: ShippedWal | None = None
        self._owner_scopes: set[trio.CancelScope] = set()
        self._lacks_checkpoint = False  # the log in the database may begin after the newest one
        self._has_begun = False
        self._is_ahead = False  # of the database, which is an older copy
        self.is_takeover = False  # the local metadata has been replaced
        self.problem = ""  # why a standby cannot take over
        self.own_host = ""  # the address from which the owner reaches the database

    def tls_problem(self) -> str:
        """Return why the connection lacks verified TLS, or an empty string. Moving the log out is always allowed."""
        return "" if self._plan.leaves else database_tls_problem(self._plan.url)

    def close(self) -> None:
        """Stop renewing. The ownership is left to expire, so that a restart keeps it and the mounts."""
        if self.shipper is not None:
            self.shipper.close()
            if self._has_begun and self._wal is not None and self._wal.appended_sequence > self.shipper.committed:
                write_link(self._data_dir.path, DatabaseLink(self._plan.url, self._token, has_unsent=True))

    async def acquire(self, stand_by: StandBy) -> None:
        """Become the owner, however long that takes, and make the local metadata current. Raises Refusal, Fault."""
        plan, data = self._plan, self._data_dir.path
        if plan.volume is None:
            self._prepare_registration()
            return
        database, follower = LogDatabase(plan.url), LogFollower(self._data_dir, plan.url, plan.volume)
        link = DatabaseLink(plan.url, plan.token, plan.bucket, is_encrypted=key_of(plan.volume) is not None)

        def become_standby() -> None:
            write_link(data, link)
            nursery.start_soon(stand_by, self)
            nursery.start_soon(run_loop, "log-follower", partial(self._follow, follower))

        async with trio.open_nursery() as nursery:
            row, began = await self._wait(database, plan.volume, follower, become_standby)
            nursery.cancel_scope.cancel()
        self.own_host, self.shipper = (
            database.own_host,
            LogShipper(database, plan.volume, self._token, row.last_record, began),
        )
        self.is_takeover = not self._is_ahead and (
            plan.attaches or row.token != plan.token or not can_continue(self._data_dir, plan.volume, row.last_record)
        )
        write_link(data, replace(link, token=b"" if self.is_takeover else self._token))
        if self.is_takeover:
            _log.info("taking over volume %s from %s", plan.volume.hex(), self.owner())
            identity = await trio.to_thread.run_sync(follower.install, row)
            self._data_dir.put_identity(replace(identity, made=True, bricks=(), database=True))

    def _prepare_registration(self) -> None:
        plan, identity = self._plan, self._data_dir.identity()
        if not plan.leaves:
            write_link(self._data_dir.path, DatabaseLink(plan.url))
        if identity is not None:
            self._data_dir.put_identity(replace(identity, database=not plan.leaves))
        if plan.leaves:
            write_link(self._data_dir.path, None)

    def owner(self) -> str:
        """Return the owner's name, as a standby last saw it."""
        return "another daemon" if self._row is None else shown_text(self._row.owner)

    @property
    def address(self) -> str:
        """The owner's address, as a standby last saw it."""
        return "" if self._row is None else self._row.address

    def secret(self) -> bytes:
        """Return what the owner and its standbys prove to each other: the owner's token, and any volume key."""
        token = self._row.token if self.shipper is None and self._row is not None else self._token
        key = key_of(self._volume)
        return token if key is None else key.derive("standby", token)

    @contextmanager
    def until_owner_changes(self) -> Iterator[None]:
        """Cancel a standby's block when the owner or its address changes."""
        with trio.CancelScope() as scope:
            self._owner_scopes.add(scope)
            try:
                yield
            finally:
                self._owner_scopes.remove(scope)

    def publish(self, address: str) -> None:
        """Store the address at which this owner serves other hosts. Blocks. Raises DatabaseUnavailable."""
        with closing(LogDatabase(self._plan.url)) as database:
            database.publish(self._volume, self._token, address)

    async def _wait(
        self, database: LogDatabase, volume: VolumeId, follower: LogFollower, stand_by: Callable[[], None]
    ) -> tuple[VolumeRow, float]:
        """Take the row. Return its last state, and the time of the request."""
        not_before, is_standby, problem = 0.0, False, ""
        while True:
            try:
                row = await trio.to_thread.run_sync(database.find, volume, abandon_on_cancel=True)
                if row is None:
                    raise VolumeMismatch(f"the log of volume {volume.hex()} has been removed from {self.name}")
                is_alive, problem = self._observe(row), ""
                is_due = row.silence_s > TAKEOVER_S and lease_clock() > not_before
                is_ours = row.token in {self._plan.token, self._token}
                if is_due and self._plan.token and not self._plan.attaches:
                    compare = partial(is_ahead, self._data_dir, database, volume, row)
                    self._is_ahead = await trio.to_thread.run_sync(compare)
                if is_ours or (is_due and (self._is_ahead or await self._is_ready(follower))):
                    began = lease_clock()
                    acquire = partial(database.acquire, volume, row, self._token, self.daemon)
                    if await trio.to_thread.run_sync(acquire, abandon_on_cancel=True) is not None:
                        return row, began
                elif (is_alive or is_due) and not is_standby:
                    is_standby = True
                    stand_by()
            except DatabaseUnavailable as error:
                if not is_standby:
                    raise
                if not problem:
                    _log.warning("the database is unavailable: %s", error)
                problem, not_before = str(error), lease_clock() + TAKEOVER_S  # the owner also needs time to reconnect
            await trio.sleep(_POLL_S)

    def _observe(self, row: VolumeRow) -> bool:
        """Record the row, and return whether its owner has renewed it."""
        before, self._row = self._row or row, row
        if (before.token, before.address) != (row.token, row.address):
            for scope in self._owner_scopes:
                scope.cancel()
        return row.renewed != before.renewed

    async def _follow(self, follower: LogFollower) -> None:
        try:
            self._check_space()
            await trio.to_thread.run_sync(follower.advance, abandon_on_cancel=True)
        except DwError as error:
            self._report(error)
            await trio.sleep(_FOLLOW_S if isinstance(error, DatabaseUnavailable | NoSpace) else _FOLLOW_RETRY_S)
        else:
            if self._row is not None and self._row.silence_s < TAKEOVER_S:  # otherwise _is_ready decides
                self.problem = ""
            await trio.sleep(_FOLLOW_S)

    async def _is_ready(self, follower: LogFollower) -> bool:
        """Return whether this daemon could serve at once. Until it could, it leaves the volume to other standbys."""
        try:
            self._check_space()
            await trio.to_thread.run_sync(partial(follower.advance, checks_bucket=True), abandon_on_cancel=True)
        except (CorruptWal, CorruptStore, DataBusy, FormatTooNew, VolumeMismatch):
            raise
        except DwError as error:
            self._report(error)
            await trio.sleep(_FOLLOW_S)
            return False
        return True

    def _check_space(self) -> None:
        if (free := self._data_dir.space().free) < METADATA_RESERVE_BYTES:
            raise NoSpace(f"its data directory's device has only {shown_bytes(free)} free")

    def _report(self, error: DwError) -> None:
        if not self.problem:
            _log.warning("this standby cannot take over at present: %s", error)
        self.problem = str(error)

    def wrap(self, local: Wal, identity: VolumeIdentity) -> Wal:
        """Return the log that the node is to write, after queuing the local records that the database lacks."""
        shipper = self.shipper
        if shipper is not None and self._row is not None and local.appended_sequence > shipper.committed:
            local.sync()
            missing = records_after(self._data_dir.wal, identity.volume, shipper.committed)
            first = next(missing)
            if first[0] == shipper.committed + 1:
                shipper.add(chain([first], missing))
            else:
                _log.warning("%s has lost much of the log; sending all of it again", self.name)
                shipper.close()
                self._lacks_checkpoint = True
                self._register(identity, self._row.bucket, self._row.brick, self._token, local.appended_sequence)
        self._wal = ShippedWal(local, self.shipper)
        return self._wal

    async def begin(
        self, identity: VolumeIdentity, buckets: Buckets, checkpoint: Callable[[], Awaitable[None]]
    ) -> None:
        """Complete the start, before anything is served. Raises Refusal, Fault."""
        record = buckets.present
        if self._wal is None or record is None:
            raise BadConfig("a log in PostgreSQL needs the data in a bucket, and this volume has none")
        if self.shipper is None or self._lacks_checkpoint:
            await checkpoint()
        if self.shipper is None:
            bucket, last = buckets.url(record.id), self._wal.appended_sequence
            await trio.to_thread.run_sync(self._register, identity, bucket, record.uuid, self._plan.replaces, last)
            self._wal.shipper = self.shipper
        await trio.to_thread.run_sync(self._wal.sync)
        write_link(self._data_dir.path, DatabaseLink(self._plan.url, self._token))
        self._has_begun = True

    def _register(self, identity: VolumeIdentity, bucket: str, brick: bytes, replaced: bytes, last: int) -> None:
        database, volume = LogDatabase(self._plan.url), identity.volume
        self._token = secrets.token_bytes(_TOKEN_BYTES)
        row = VolumeRow(bucket, brick, self._token, self.daemon, datetime.now(UTC), 0.0)
        began = lease_clock()
        if not database.register(volume, row, replaced, records_after(self._data_dir.wal, volume, 0)):
            raise Fenced(f"another daemon has registered the volume in {self.name}")
        self._volume, self.own_host = volume, database.own_host
        self.shipper = LogShipper(database, volume, self._token, last, began)

    def leave(self, identity: VolumeIdentity) -> None:
        """Delete the log from the database, once begin() has made the local metadata current. Blocks."""
        self._has_begun = False
        self.close()
        if self._wal is not None:
            self._wal.shipper = None
        with closing(LogDatabase(self._plan.url)) as database:
            if not database.unregister(identity.volume, self._token):
                raise Fenced(f"another daemon has taken over the volume in {self.name}")
        self._data_dir.put_identity(replace(identity, database=False))
        write_link(self._data_dir.path, None)
        _log.info("the log has been moved from %s to the data directory", self.name)


def this_daemon(data: Path) -> str:
    """Return the name by which other hosts refer to this daemon."""
    return shown_text(f"the daemon for {os.fsdecode(data.absolute())} on {socket.gethostname()}")
