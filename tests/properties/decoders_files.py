"""Decoders of the table that read whole files, and those of the mount and of tables that regions keep."""

import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Final

import msgspec

from dwd.metastore.sqlite_file import SqliteFile
from dwd.model import errors
from dwd.model.ids import VolumeId
from dwd.model.units import KIB, MIB
from dwd.security.pki import token_file
from dwd.statemachine.geo import outbox, pinned_segments, witness_log
from dwd.statemachine.schema import merge_rows, records, retention_rows
from dwd.wire.mount_counters import MountCounters, OperationTimes
from dwfs import starting
from dwfs.diagnostics import reports
from dwfs.diagnostics.activity import activity_between, lines_of
from dwfs.diagnostics.root_cause import Evidence, judge
from tests.properties.decoder import NATURAL, Decoder
from tests.properties.mangling import OUTER, Inside
from tests.properties.seals import VALUES, WORDS
from tests.properties.valid import encoded

_GOLDEN: Final = Path(__file__).parents[1] / "golden"
_VOLUME: Final = VolumeId(bytes(range(16)))
_TABLES: Final = slice(3900, 4096)  # of the first page: the text of the tables, which SQLite quotes when it is damaged
_IN_TABLES: Final = Inside(
    lambda raw: raw[_TABLES],
    lambda inner, raw: raw[: _TABLES.start] + inner[:196].ljust(196, b"\0") + raw[_TABLES.stop :],
    OUTER,
)
_SETTINGS: Final = (b'log_format = "json"\nbricks = 6\n', b'brick_paths = ["a"]\n[a]\nb = 1.5\n')


def _in_file(name: str, read: Callable[[Path], object]) -> Callable[[bytes], object]:
    """For one that wants a file of this name; in memory, where a sync costs nothing."""

    def decode(raw: bytes) -> object:
        with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="dwfs-") as folder:
            path = Path(folder) / name
            path.touch(mode=0o600)
            path.write_bytes(raw)
            return read(path)

    return decode


def _store(path: Path) -> object:
    """Everything that a daemon does with it."""
    with closing(SqliteFile.open(path, _VOLUME)) as store:
        found = store.check()
        store.get(b"")
        store.page(b"", b"\xff" * 8, 100, reverse=True)
        store.write([(b"key", b"value"), (b"", None)], store.applied_index)
    return found


def files() -> list[Decoder]:
    """Those that want a file."""
    damaged = (errors.CorruptStore, errors.FormatTooNew, errors.VolumeMismatch)
    opened = ("applied_index_of", "_check_header", "_read_meta", "SqliteFile.check")
    return [
        Decoder(
            "state store", _in_file("namespace.db", _store), damaged, ((_GOLDEN / "store_v1.sqlite").read_bytes(),),
            tuple(f"dwd.metastore.sqlite_file.{name}" for name in opened), _IN_TABLES, room=MIB,
        ),
        Decoder(
            "token file", _in_file("token", token_file.read_token), (errors.BadConfig,), (b"0123456789abcdef" * 3,),
            ("dwd.security.pki.token_file.read_token",), WORDS,
        ),
        Decoder(
            "settings file of a mount", _in_file("dwd.toml", lambda path: starting.log_format_in(path.parent)), (),
            _SETTINGS, ("dwfs.starting.log_format_in",), WORDS, room=MIB + 256 * KIB,
        ),
    ]  # fmt: skip


def _shown(raw: bytes) -> object:
    """What `dwfs why-slow` and `dwfs top` make of an answer, which may be of a stranger."""
    look = reports.decode_look(raw)
    verdict = judge(Evidence(look.clock - 60.0, look))
    before = msgspec.structs.replace(look, clock=look.clock - 1.0, operations=(), requesters=())
    return verdict, list(lines_of(activity_between(before, look)))


_WAITED: Final = reports.TimeInterval(98.1, 98.9, "Read")
_LOOK: Final = reports.MountDiagnostics(
    clock=100.0, pid=5, data=b"/d", daemon=7, number=3,
    slow=(reports.SlowOperation("readdir", 98.0, 99.0, 3, "ls", 7, b"x", "", (_WAITED, _WAITED), lasts=True),),
    listings=(reports.Listing(7, 100_000, 3, "ls", 99.5, 1.0, 0.5),),
    late=(reports.TimeInterval(97.0, 98.5),), starved=(reports.TimeInterval(97.5, 98.0),), away=(_WAITED,),
    operations=(OperationTimes("read", (1, 2, 3), 0.5, 0),), requesters=(reports.Requester(3, "ls", 5, 1.0),),
    figures=MountCounters(1, 2, 3), exclusive=False,
)  # fmt: skip


def looks() -> list[Decoder]:
    """What a mount is asked, and answers."""
    asked = (encoded(reports.DiagnosticsQuery),)
    told = (encoded(reports.MountDiagnostics), msgspec.msgpack.encode(_LOOK))
    bad = (errors.BadRequest,)
    return [
        Decoder(
            "question to a mount",
            reports.decode_question,
            bad,
            asked,
            ("dwfs.diagnostics.reports.decode_question",),
            VALUES,
        ),
        Decoder("look at a mount", _shown, bad, told, ("dwfs.diagnostics.reports.decode_look",), VALUES),
    ]


def tables(seeds: tuple[bytes, ...]) -> list[Decoder]:
    """Each table of the store; `seeds`: rows of any."""
    return [
        Decoder(
            f"records.{name}", one.decode, NATURAL, (*seeds, *_example(module, name)), (f"{module.__name__}.{name}",),
            VALUES,
        )
        for module in (records, outbox, merge_rows, witness_log, pinned_segments, retention_rows)
        for name, one in sorted(vars(module).items())
        if isinstance(one, records.Format)
    ]  # fmt: skip


def _example(module: ModuleType, name: str) -> tuple[bytes, ...]:
    """A row where no golden file has one."""
    if module in (records, outbox, retention_rows):
        return ()
    named_apart = {"HEARD": "PeerPosition", "LOST": "LostUpdates", "PUT_OFF": "DeferredCopy"}
    return (encoded(getattr(module, f"{named_apart.get(name, name.title().replace('_', ''))}Record")),)
