"""Table entries for decoders of whole files, of mount diagnostics, and of the state store's tables."""

import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Final

import msgspec

from dwd.model import errors
from dwd.model.ids import VolumeId
from dwd.model.units import KIB, MIB
from dwd.statemachine.geo import outbox, pinned_segments, witness_log
from dwd.statemachine.schema import merge_rows, records, retention_rows
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.system.pki import token_file
from dwd.wire.mount_counters import MountCounters, OperationTimes
from dwfs import starting
from dwfs.diagnostics import reports
from dwfs.diagnostics.activity import activity_between, lines_of
from dwfs.diagnostics.root_cause import Evidence, diagnose
from tests.properties.decoder import MSGSPEC_ERRORS, Decoder
from tests.properties.envelopes import TEXT, VALUES
from tests.properties.example_values import encoded
from tests.properties.mangling import OUTER, Envelope

_GOLDEN: Final = Path(__file__).parents[1] / "golden"
_VOLUME: Final = VolumeId(bytes(range(16)))
_TABLES: Final = slice(
    3900, 4096
)  # in the first page: the schema text, which SQLite quotes in errors when it is damaged
_IN_TABLES: Final = Envelope(
    lambda raw: raw[_TABLES],
    lambda inner, raw: raw[: _TABLES.start] + inner[:196].ljust(196, b"\0") + raw[_TABLES.stop :],
    OUTER,
)
_SETTINGS: Final = (b'log_format = "json"\nbricks = 6\n', b'brick_paths = ["a"]\n[a]\nb = 1.5\n')


def _in_file(name: str, read: Callable[[Path], object]) -> Callable[[bytes], object]:
    """Adapt a decoder that reads a file of this name. The file is in memory, where syncs are free."""

    def decode(raw: bytes) -> object:
        with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="dwfs-") as directory:
            path = Path(directory) / name
            path.touch(mode=0o600)
            path.write_bytes(raw)
            return read(path)

    return decode


def _store(path: Path) -> object:
    """Perform every operation that a daemon performs on the store."""
    with closing(SqliteFile.open(path, _VOLUME)) as store:
        found = store.check()
        store.get(b"")
        store.page(b"", b"\xff" * 8, 100, reverse=True)
        store.write([(b"key", b"value"), (b"", None)], store.applied_index)
    return found


def files() -> list[Decoder]:
    """Return the decoders that read files."""
    damaged = (errors.CorruptStore, errors.FormatTooNew, errors.VolumeMismatch)
    opened = ("applied_index_of", "_check_header", "_read_meta", "SqliteFile.check")
    return [
        Decoder(
            "state store", _in_file("namespace.db", _store), damaged, ((_GOLDEN / "store_v1.sqlite").read_bytes(),),
            tuple(f"dwd.storage.metastore.sqlite_file.{name}" for name in opened), _IN_TABLES, extra_memory_bytes=MIB,
        ),
        Decoder(
            "token file", _in_file("token", token_file.read_token), (errors.BadConfig,), (b"0123456789abcdef" * 3,),
            ("dwd.system.pki.token_file.read_token",), TEXT,
        ),
        Decoder(
            "settings file of a mount", _in_file("dwd.toml", lambda path: starting.log_format_in(path.parent)), (),
            _SETTINGS, ("dwfs.starting.log_format_in",), TEXT, extra_memory_bytes=MIB + 256 * KIB,
        ),
    ]  # fmt: skip


def _analyze_diagnostics(raw: bytes) -> object:
    """Process a possibly untrusted reply as `dwfs why-slow` and `dwfs top` do."""
    diagnostics = reports.decode_diagnostics(raw)
    verdict = diagnose(Evidence(diagnostics.clock - 60.0, diagnostics))
    before = msgspec.structs.replace(diagnostics, clock=diagnostics.clock - 1.0, operations=(), requesters=())
    return verdict, list(lines_of(activity_between(before, diagnostics)))


_INTERVAL: Final = reports.TimeInterval(98.1, 98.9, "Read")
_DIAGNOSTICS: Final = reports.MountDiagnostics(
    clock=100.0, pid=5, data=b"/d", daemon=7, number=3,
    slow=(reports.SlowOperation("readdir", 98.0, 99.0, 3, "ls", 7, b"x", "", (_INTERVAL, _INTERVAL), lasts=True),),
    listings=(reports.Listing(7, 100_000, 3, "ls", 99.5, 1.0, 0.5),),
    late=(reports.TimeInterval(97.0, 98.5),), starved=(reports.TimeInterval(97.5, 98.0),), offline=(_INTERVAL,),
    operations=(OperationTimes("read", (1, 2, 3), 0.5, 0),), requesters=(reports.Requester(3, "ls", 5, 1.0),),
    counters=MountCounters(1, 2, 3), exclusive=False,
)  # fmt: skip


def mount_diagnostics() -> list[Decoder]:
    """Return the decoders of diagnostics queries to a mount and of its replies."""
    queries = (encoded(reports.DiagnosticsQuery),)
    replies = (encoded(reports.MountDiagnostics), msgspec.msgpack.encode(_DIAGNOSTICS))
    bad = (errors.BadRequest,)
    return [
        Decoder(
            "question to a mount",
            reports.decode_question,
            bad,
            queries,
            ("dwfs.diagnostics.reports.decode_question",),
            VALUES,
        ),
        Decoder(
            "look at a mount",
            _analyze_diagnostics,
            bad,
            replies,
            ("dwfs.diagnostics.reports.decode_diagnostics",),
            VALUES,
        ),
    ]


def tables(seeds: tuple[bytes, ...]) -> list[Decoder]:
    """Return a decoder for each table of the state store. `seeds` are rows of any table."""
    return [
        Decoder(
            f"records.{name}", row_format.decode, MSGSPEC_ERRORS, (*seeds, *_example(module, name)),
            (f"{module.__name__}.{name}",),
            VALUES,
        )
        for module in (records, outbox, merge_rows, witness_log, pinned_segments, retention_rows)
        for name, row_format in sorted(vars(module).items())
        if isinstance(row_format, records.Format)
    ]  # fmt: skip


def _example(module: ModuleType, name: str) -> tuple[bytes, ...]:
    """Return an example row for a table that has none in the golden files."""
    if module in (records, outbox, retention_rows) and name != "GENERATIONS":
        return ()
    irregular_names = {"LOST": "LostUpdates", "PUT_OFF": "DeferredCopy"}
    return (encoded(getattr(module, f"{irregular_names.get(name, name.title().replace('_', ''))}Record")),)
