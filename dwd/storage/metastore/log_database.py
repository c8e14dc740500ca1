"""The tables that keep volumes' logs in PostgreSQL, and the statements on them (ADR 50).

Every write names the writer's ownership token and changes the volume's row, so a former owner can write nothing.
All methods block and raise DatabaseUnavailable; the next call reconnects. One thread at a time may use an instance.
"""

import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import msgspec
import xxhash

from dwd.model.database_url import shown_database
from dwd.model.errors import BadConfig, CorruptWal, DatabaseUnavailable, FormatTooNew
from dwd.model.ids import VolumeId
from dwd.model.units import MIB
from dwd.storage.metastore.database_session import configure_session
from dwd.storage.metastore.wal_sealing import RecordSealer

if TYPE_CHECKING:
    import psycopg

    from dwd.storage.metastore.database_connection import TimedConnection

Record: TypeAlias = tuple[int, bytes]  # sequence number and payload

_FORMAT: Final = 1
_BATCH_BYTES: Final = 4 * MIB  # a row ends with the record that reaches this size
_PAGE_BYTES: Final = 16 * MIB
_PAGE_ROWS: Final = 5000
_SILENCE_S: Final = 4.0  # a connection is then reopened, before the lease ends; doubled while that does not help
_BULK_SILENCE_S: Final = 120.0  # for statements that delete much of the log
_CONNECTION_DEFAULTS: Final = {
    "connect_timeout": "5",
    "tcp_user_timeout": "10000",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "target_session_attrs": "read-write",
}
_SCHEMA: Final = """
    SELECT pg_advisory_xact_lock(1685546611);
    CREATE TABLE IF NOT EXISTS dwfs_volumes (
        volume bytea PRIMARY KEY, format integer NOT NULL, bucket text NOT NULL, brick bytea NOT NULL,
        token bytea NOT NULL, owner text NOT NULL, renewed timestamptz NOT NULL, last_record bigint NOT NULL,
        address text
    ) WITH (fillfactor = 10);
    CREATE TABLE IF NOT EXISTS dwfs_log (
        volume bytea, last_record bigint, checksum bytea NOT NULL, records bytea NOT NULL,
        PRIMARY KEY (volume, last_record)
    );
    ALTER TABLE dwfs_log ALTER records SET STORAGE EXTERNAL
"""
_INSTANCE: Final = """
    SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(), current_schema())
"""
_APPEND: Final = """
    WITH owned AS (
        UPDATE dwfs_volumes SET last_record = %(last)s, renewed = clock_timestamp()
        WHERE volume = %(volume)s AND token = %(token)s AND last_record = %(before)s RETURNING volume
    )
    INSERT INTO dwfs_log SELECT volume, %(last)s, %(checksum)b, %(records)b FROM owned
"""
_PAGE: Final = """
    SELECT last_record, checksum, records FROM (
        SELECT *, sum(length(records)) OVER (ORDER BY last_record) - length(records) AS before FROM (
            SELECT * FROM dwfs_log WHERE volume = %s AND last_record > %s ORDER BY last_record LIMIT %s
        ) AS page
    ) AS sized WHERE before < %s ORDER BY last_record
"""


class VolumeRow(NamedTuple):
    """A volume's row."""

    bucket: str
    brick: bytes  # the UUID of the bucket brick, which `dwd recover` changes
    token: bytes
    owner: str  # for messages
    renewed: datetime
    silence_s: float  # since the last renewal or the server's start, by the server's clock
    last_record: int = 0
    address: str = ""  # at which the owner serves other hosts


def batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Group records into the rows of the log."""
    batch: list[Record] = []
    size = 0
    for record in records:
        batch.append(record)
        if (size := size + len(record[1])) >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class LogDatabase:
    """A connection to the database."""

    def __init__(self, url: str) -> None:
        """Prepare to connect. Raises BadConfig."""
        import psycopg  # noqa: PLC0415 - slow to import, and most volumes do not need it

        self.name: Final = shown_database(url)
        try:
            given = psycopg.conninfo.conninfo_to_dict(url)
        except psycopg.Error:
            raise BadConfig(f"{self.name}: the URL is malformed or has an unknown parameter") from None
        defaults = {k: v for k, v in _CONNECTION_DEFAULTS.items() if k not in given}
        self._conninfo = psycopg.conninfo.make_conninfo(
            url, client_encoding="UTF8", fallback_application_name=f"dwd {os.getpid()}", **defaults
        )
        self._uses_system_roots = given.get("sslrootcert", os.environ.get("PGSSLROOTCERT")) == "system"
        self._schema: str | None = None  # chosen by the first session
        self._connection: TimedConnection | None = None
        self._silence_s = _SILENCE_S
        self.own_host = "127.0.0.1"  # the address from which this host last reached the server over TCP
        self.instance = ""  # distinguishes the database from any copy, as of the latest connection
        self._warning = ""

    def close(self) -> None:
        """Close the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def check_can_register(self) -> None:
        """Check, without writing, that the tables exist or can be created. Raises BadConfig."""
        with self._session() as connection:
            query = "SELECT has_schema_privilege(current_schema(), 'CREATE')"
            if not self._has_tables(connection) and connection.execute(query).fetchone() != (True,):
                raise BadConfig(f"{self.name}: the user may not create tables; grant it CREATE on its default schema")

    def find(self, volume: VolumeId) -> VolumeRow | None:
        """Return a volume's row, if it has one. Raises FormatTooNew."""
        with self._session() as connection:
            if not self._has_tables(connection):
                return None
            found = connection.execute(
                "SELECT format, bucket, brick, token, owner, renewed, extract(epoch FROM clock_timestamp() "
                "- greatest(renewed, pg_postmaster_start_time()))::float8, last_record, "
                "coalesce(to_jsonb(dwfs_volumes) ->> 'address', '') FROM dwfs_volumes WHERE volume = %s",
                (volume,),
            ).fetchone()
        if found is not None and found[0] > _FORMAT:
            raise FormatTooNew(f"{self.name}: the log has format {found[0]}, which needs a newer version of dwd")
        return None if found is None else VolumeRow(*found[1:])

    def register(self, volume: VolumeId, row: VolumeRow, replaced: bytes, records: Iterable[Record]) -> bool:
        """Atomically store a volume's row and its entire log.

        Return False, and change nothing, if the volume has a row with another token than `replaced`.
        """
        with self._session(_BULK_SILENCE_S) as connection, connection.transaction():
            if not self._has_tables(connection):
                connection.execute(_SCHEMA)
            connection.execute("DELETE FROM dwfs_volumes WHERE volume = %s AND token = %s", (volume, replaced))
            if not connection.execute(
                "INSERT INTO dwfs_volumes VALUES (%s, %s, %s, %s, %s, %s, clock_timestamp(), 0) ON CONFLICT DO NOTHING",
                (volume, _FORMAT, row.bucket, row.brick, row.token, _storable(connection, row.owner)),
            ).rowcount:
                return False
            connection.execute("DELETE FROM dwfs_log WHERE volume = %s", (volume,))
            before = 0
            for batch in batches(records):
                connection.execute(_APPEND, _append_arguments(volume, row.token, before, batch))
                before = batch[-1][0]
        return True

    def unregister(self, volume: VolumeId, token: bytes) -> bool:
        """Delete a volume's row and log, and return whether the token was still the owner's."""
        with self._session(_BULK_SILENCE_S) as connection, connection.transaction():
            query = "DELETE FROM dwfs_volumes WHERE volume = %s AND token = %s"
            if not connection.execute(query, (volume, token)).rowcount:
                return False
            connection.execute("DELETE FROM dwfs_log WHERE volume = %s", (volume,))
        return True

    def acquire(self, volume: VolumeId, seen: VolumeRow, token: bytes, owner: str) -> int | None:
        """Become the owner unless the row has changed since it was seen. Return the last record of the log."""
        with self._session() as connection:
            found = connection.execute(
                "UPDATE dwfs_volumes SET token = %s, owner = %s, renewed = clock_timestamp() "
                "WHERE volume = %s AND token = %s AND renewed = %s RETURNING last_record",
                (token, _storable(connection, owner), volume, seen.token, seen.renewed),
            ).fetchone()
        return None if found is None else int(found[0])

    def publish(self, volume: VolumeId, token: bytes, address: str) -> None:
        """Store the owner's address, after adding the column to a table that an earlier release has created."""
        with self._session() as connection:
            query = "SELECT 1 FROM pg_attribute WHERE attrelid = 'dwfs_volumes'::regclass AND attname = 'address'"
            if connection.execute(query).fetchone() is None:
                connection.execute("ALTER TABLE dwfs_volumes ADD COLUMN IF NOT EXISTS address text")
            query = "UPDATE dwfs_volumes SET address = %s WHERE volume = %s AND token = %s"
            connection.execute(query, (address, volume, token))

    def renew(self, volume: VolumeId, token: bytes) -> int | None:
        """Renew the ownership and return the last record of the log, or None if the token is not the owner's.

        Because this commits, it also waits until any earlier commit whose reply was lost has been replicated.
        """
        with self._session() as connection:
            found = connection.execute(
                "UPDATE dwfs_volumes SET renewed = clock_timestamp() WHERE volume = %s AND token = %s "
                "RETURNING last_record",
                (volume, token),
            ).fetchone()
        return None if found is None else int(found[0])

    def append(self, volume: VolumeId, token: bytes, batch: Sequence[Record]) -> bool:
        """Commit records and renew the ownership. Return False if they do not continue this owner's log."""
        with self._session() as connection:
            return bool(connection.execute(_APPEND, _append_arguments(volume, token, batch[0][0] - 1, batch)).rowcount)

    def trim(self, volume: VolumeId, token: bytes, position: int) -> bool:
        """Delete some rows whose records all precede `position`, and return whether there may be more."""
        with self._session(4 * _SILENCE_S) as connection:
            cursor = connection.execute(
                "DELETE FROM dwfs_log WHERE (volume, last_record) IN (SELECT volume, dwfs_log.last_record "
                "FROM dwfs_log JOIN dwfs_volumes USING (volume) WHERE volume = %s AND token = %s "
                "AND dwfs_log.last_record < %s ORDER BY dwfs_log.last_record LIMIT %s)",
                (volume, token, position, _PAGE_ROWS),
            )
            return cursor.rowcount == _PAGE_ROWS

    def records(self, volume: VolumeId, last: int, first: int = 0) -> Iterator[Record]:
        """Yield the untrimmed records from `first` on, which must reach record `last`. Raises CorruptWal."""
        after = start = max(0, first - 1)
        sealer = RecordSealer(volume)
        while after < last:
            with self._session() as connection:
                rows = connection.execute(_PAGE, (volume, after, _PAGE_ROWS, _PAGE_BYTES), binary=True).fetchall()
            if not rows:
                raise CorruptWal(f"{self.name}: the log ends at record {after} instead of {last}")
            for end, checksum, raw in rows:
                if checksum != xxhash.xxh3_64_digest(raw, end):
                    raise CorruptWal(f"{self.name}: the row that ends at record {end} does not match its checksum")
                payloads = msgspec.msgpack.decode(raw, type=list[bytes])
                if after > start and end - len(payloads) != after:
                    raise CorruptWal(f"{self.name}: records after {after} are missing from the log")
                for sequence, stored in enumerate(payloads, end - len(payloads) + 1):
                    if sequence >= first:
                        yield sequence, sealer.open(sequence, stored, self.name)
                after = end

    @staticmethod
    def _has_tables(connection: "psycopg.Connection") -> bool:
        return connection.execute("SELECT to_regclass('dwfs_log') IS NOT NULL").fetchone() == (True,)

    @contextmanager
    def _session(self, silence_s: float = 0.0) -> Iterator["psycopg.Connection"]:
        import psycopg  # noqa: PLC0415 - see __init__

        from dwd.storage.metastore.database_connection import ServerSilentError, TimedConnection  # noqa: PLC0415

        try:
            if self._connection is None:
                self._connection = TimedConnection.connect(self._conninfo, autocommit=True)
                self._connection.silence_s_max = self._silence_s
                self.own_host = _own_host(self._connection) or self.own_host
                self._connection.add_notice_handler(self._notice)
                self._schema = configure_session(self._connection, "dwfs_log", self._schema)
                self.instance = "".join(self._connection.execute(_INSTANCE).fetchone() or ())
            self._warning, self._connection.silence_s_max = "", max(silence_s, self._silence_s)
            yield self._connection
            self._silence_s = _SILENCE_S
            if self._warning:
                raise psycopg.OperationalError(self._warning)
        except psycopg.Error as error:
            self.close()
            if isinstance(error, ServerSilentError):
                self._silence_s = min(2 * self._silence_s, _BULK_SILENCE_S)
            cause = str(error).strip().partition("\n")[0].removeprefix("connection failed: ")
            if self._uses_system_roots and "certificate verify failed" in cause:
                cause += "; the bundled libpq has no system certificates, so set sslrootcert to a file"
            raise DatabaseUnavailable(f"{self.name}: {cause}") from None

    def _notice(self, notice: "psycopg.errors.Diagnostic") -> None:
        """Note a warning, which is how the server reports a commit that its replicas have not confirmed."""
        if notice.severity_nonlocalized == "WARNING":
            self._warning = notice.message_primary or "the server sent a warning"


def _own_host(connection: "psycopg.Connection") -> str:
    borrowed = socket.socket(fileno=connection.fileno())
    try:
        return "" if borrowed.family == socket.AF_UNIX else str(borrowed.getsockname()[0])
    finally:
        borrowed.detach()


def _storable(connection: "psycopg.Connection", text: str) -> str:
    """Return a text for messages, with escapes if the database's encoding might lack some of its characters."""
    if connection.info.parameter_status("server_encoding") == "UTF8":
        return text
    return text.encode("ascii", "backslashreplace").decode()


def _append_arguments(volume: VolumeId, token: bytes, before: int, batch: Sequence[Record]) -> dict[str, object]:
    sealer = RecordSealer(volume)
    raw, last = msgspec.msgpack.encode([sealer.seal(*record) for record in batch]), batch[-1][0]
    checksum = xxhash.xxh3_64_digest(raw, last)
    return {"volume": volume, "token": token, "before": before, "last": last, "checksum": checksum, "records": raw}
