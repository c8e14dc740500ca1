"""Reports as tables and as JSON."""

import io
import json
import re

import msgspec
import pytest
from rich.cells import cell_len
from rich.console import Console

from dwd.cli.labels import label
from dwd.cli.render import confirm, print_failure, print_report, progress_bar, report_json
from dwd.cli.status import print_status
from dwd.system.host.cli_exit import failure_json
from dwd.wire.admin.bricks import BalanceReport
from dwd.wire.admin.conflicts import ConflictListReport, ConflictRow, ConflictVersion
from dwd.wire.admin.health import HealthReport, HealthRow
from dwd.wire.admin.protection import SegmentPlacementRow
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.reports import (
    BrickStatus,
    Finding,
    FsckReport,
    LogStatus,
    MountStatus,
    Report,
    SegmentsStatus,
    SpaceStatus,
    StatisticsReport,
    StatusReport,
    VolumeReport,
)
from dwd.wire.health import CODES

NASTY = "\x1b[2J[red]x\n\u202e"

STATUS = StatusReport(
    state="degraded",
    volume="ab" * 16,
    version="0.1.0",
    pid=7,
    epoch=3,
    uptime_s=93784.0,
    protection="4+2",
    space=SpaceStatus(total=1 << 40, available=1536, used=0),
    inodes=5,
    inline_bytes=0,
    segments=SegmentsStatus(live=1, dead=2, bytes=3),
    log=LogStatus(term=1, commit=2, applied=2, durable=1, wal_bytes=16 << 20),
    bricks=(
        BrickStatus(id=1, path="/a", state="online", total=1 << 30, free=1 << 29, shards=12),
        BrickStatus(id=2, path=NASTY, state="missing", total=0, free=0),
    ),
    mounts=(MountStatus(label="/mnt", session="00", pid=1, exclusive=True),),
    findings=0,
    problems=("brick 2 is missing: mount its disk",),
)


def shown(report: object, *, terminal: bool = False, width: int = 1000, wide: bool = False) -> str:
    """Return a report rendered as text."""
    out = io.StringIO()
    console = Console(
        file=out, width=width, markup=False, highlight=False, emoji=False, force_terminal=terminal, color_system=None
    )
    if isinstance(report, Failed):
        print_failure(console, "dwd", report)
    else:
        print_report(console, report, wide=wide)
    return out.getvalue()


def test_a_table_has_every_field_with_its_unit() -> None:
    """Sizes, durations and times are human-readable, nested values are indented, and rows form a table."""
    text = shown(STATUS)
    lines = [line.split() for line in text.splitlines()]
    assert ["uptime", "1", "d", "2", "h"] in lines
    assert ["available", "1.5", "KiB"] in lines
    assert ["total", "1.0", "TiB"] in lines
    assert ["WAL", "size", "16.0", "MiB"] in lines
    assert ["id", "path", "state", "total", "free", "shards", "admin", "state"] in lines
    assert ["1", "/a", "online", "1.0", "GiB", "512.0", "MiB", "12", "active"] in lines
    assert ["brick", "2", "is", "missing:", "mount", "its", "disk"] in lines
    for name in StatusReport.__struct_fields__:
        assert label(StatusReport, name) in text


def test_a_name_cannot_inject_terminal_escapes() -> None:
    """Escapes, newlines, markup and bidirectional marks in a name are shown as text, in tables and in errors."""
    for report in (STATUS, StatisticsReport(values={NASTY: 1}), Failed("fault", NASTY, NASTY, fault=True)):
        text = shown(report)
        assert r"\x1b[2J[red]x\x0a\u202e" in text
        assert all(char.isprintable() or char == "\n" for char in text)


def test_a_report_is_one_json_object() -> None:
    """Fields are unformatted and on one line, and a hostile name survives the round trip."""
    text = report_json(STATUS)
    assert "\n" not in text
    assert json.loads(text)["bricks"][1]["path"] == NASTY
    assert json.loads(text)["uptime_s"] == 93784.0
    failure = json.loads(failure_json(Failed("no-space", "full", "remove", fault=False)))
    assert failure == {"error": {"code": "no-space", "message": "full", "remedy": "remove", "fault": False}}


class Listing(Report, frozen=True, kw_only=True):
    """A report whose rows contain lists."""

    rows: tuple[Finding, ...] = ()
    places: tuple[SegmentPlacementRow, ...] = ()


def test_a_list_in_a_row_is_space_separated() -> None:
    """An empty list is shown as a dash."""
    placement = SegmentPlacementRow(
        segment="05", bytes=1024, extents=1, protection="4+2", wanted="4+2", margin=1, bricks=(1, 2, 0), missing=()
    )
    assert ["05", "1.0", "KiB", "1", "4+2", "4+2", "1", "1", "2", "0", "-"] in [
        line.split() for line in shown(Listing(places=(placement,))).splitlines()
    ]


def test_an_optional_duration_is_shown_with_its_unit_or_as_a_dash() -> None:
    for seconds, text in ((90.0, ["duration", "1", "min", "30", "s"]), (None, ["duration", "-"])):
        report = BalanceReport(dry_run=True, bytes_to_move=0, least=0, seconds=seconds)
        assert text in [line.split() for line in shown(report).splitlines()]


@pytest.mark.parametrize(("typed", "expected"), [("yes\n", True), (" YES \n", True), ("y\n", False), ("", False)])
def test_only_a_typed_yes_confirms(typed: str, expected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any other input, including end of file, declines."""
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    out = io.StringIO()
    assert confirm(Console(file=out), f"really {NASTY}?") is expected
    assert all(char.isprintable() or char == "\n" for char in out.getvalue())


def test_statistics_are_sorted_and_empty_lists_are_shown_as_none() -> None:
    assert shown(StatisticsReport(values={"b.x": 2, "a.y": 0.5})).split() == [
        "values",
        "a.y",
        "=",
        "0.5",
        "b.x",
        "=",
        "2",
    ]
    volume = VolumeReport(id="00", created=0, protection="4+2", formats={"wal": 1}, bricks=())
    assert ["bricks", "none"] in [line.split() for line in shown(volume).splitlines()]
    assert "1970-01-01 00:00:00 UTC" in shown(volume)


def test_findings_are_rows() -> None:
    """Each finding is shown with its remedy; the report is not clean."""
    finding = Finding(code="lost-segment", severity="error", subject="segment 5", detail="2 of 6", remedy="restore")
    report = FsckReport(
        inodes=1, entries=1, extents=1, segments=1, shards=6, bytes_verified=9, findings_total=1, findings=(finding,)
    )
    assert not report.clean
    lines = [" ".join(line.split()) for line in shown(report).splitlines()]
    assert lines[-4:-1] == ["lost-segment error segment 5 1", "detail: 2 of 6", "remedy: restore"]


def test_progress_is_for_terminals_only() -> None:
    """Nothing is written to a pipe. On a terminal, the text is shown with escapes neutralized."""
    for terminal in (False, True):
        out = io.StringIO()
        with progress_bar(Console(file=out, force_terminal=terminal, width=200), "fsck") as show:
            show(Progress(3, 10, "shards", NASTY))
        assert bool(out.getvalue()) is terminal
        if terminal:
            assert r"fsck: \x1b[2J[red]x\x0a\u202e 3 of 10 shards" in out.getvalue()


def test_a_struct_in_a_row_is_shown_with_labels_and_units() -> None:
    kept = ConflictVersion(path="/a", size=2048, modified=0, uid=7, inode=9)
    row = ConflictRow(id="9", kind="removal", time=0, region="eu", loser="us", kept=kept, winner=None)
    assert "path /a, size 2.0 KiB, modified " in shown(ConflictListReport(conflicts=(row,), more=False, lost_updates=0))


def test_health_codes_are_not_truncated_on_a_narrow_terminal():
    codes = tuple(
        HealthRow(
            code=code.name, severity=code.severity.value, count=1, summary=code.summary, remedy=code.remedy, since=0
        )
        for code in CODES.values()
    )
    report = HealthReport(status="error", codes=codes)
    narrow = shown(report, terminal=True, width=80)
    assert max(map(len, narrow.splitlines())) <= 80
    for code in codes:
        assert f"  {code.code} " in narrow
        assert f"summary: {code.summary} remedy: {code.remedy}" in " ".join(narrow.split())
    assert len(shown(report, wide=True, width=100_000).splitlines()) == len(codes) + 3


def example(kind, text):
    """Return a value of a msgspec type with every field filled in."""
    inspect = msgspec.inspect
    builders = {
        inspect.Metadata: lambda: example(kind.type, text),
        inspect.UnionType: lambda: example(kind.types[0], text),
        inspect.StructType: lambda: kind.cls(**{field.name: example(field.type, text) for field in kind.fields}),
        inspect.VarTupleType: lambda: (example(kind.item_type, text),) * 2,
        inspect.LiteralType: lambda: kind.values[0],
        inspect.EnumType: lambda: next(iter(kind.cls)),
    }
    plain = {inspect.StrType: text, inspect.BoolType: True, inspect.DictType: {"key": 1}}
    return builders[type(kind)]() if type(kind) in builders else plain.get(type(kind), 1_234_567)


def row_types():
    """Yield the type of each table in an admin response."""
    for command in COMMANDS_BY_NAME.values():
        for field in msgspec.inspect.type_info(command.report).fields:
            if isinstance(getattr(field.type, "item_type", None), msgspec.inspect.StructType):
                yield pytest.param(field.type, id=f"{command.name}:{field.name}")


@pytest.mark.parametrize("rows", list(row_types()))
def test_every_table_fits_120_columns_and_wide_shows_every_field(rows):
    table = msgspec.defstruct("Table", ["rows"])
    for text in ("short", "/long" * 40, "\u754c" * 70):
        assert max(map(cell_len, shown(table(example(rows, text))).splitlines())) <= 120
    headings = shown(table(example(rows, "short")), wide=True).splitlines()[1]
    kind = rows.item_type.cls
    assert re.split(r"  +", headings.strip()) == [label(kind, field) for field in kind.__struct_fields__]


def test_status_fits_one_screen_however_large_the_volume():
    report = msgspec.structs.replace(
        STATUS,
        bricks=STATUS.bricks * 200,
        mounts=STATUS.mounts * 50,
        problems=tuple(f"brick {number} is missing: {NASTY} " + "mount its disk " * 12 for number in range(200)),
    )
    out = io.StringIO()
    print_status(Console(file=out, width=1000), report)
    lines = out.getvalue().splitlines()
    assert len(lines) < 24
    assert max(map(len, lines)) <= 120
    assert all(line.isprintable() for line in lines)
    assert "bricks 200 online, 200 missing" in " ".join(out.getvalue().split())
    assert lines[-1].startswith(f"{200 - out.getvalue().count('problem: ')} more not shown")
