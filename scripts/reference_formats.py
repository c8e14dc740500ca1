"""Generate docs/reference/formats.md from the structs, key functions, `struct` formats and docstrings of dwd.

Tags, field order, types and defaults come from the classes, and descriptions from their docstrings and comments. This
module only selects what each section covers. Generation fails if it omits a message or the rows of a table.
"""

import ast
import enum
import importlib
import inspect
import io
import pkgutil
import re
import struct
import tokenize
import types
import typing
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Final, TypeAlias

import msgspec

import dwd.statemachine
import dwd.wire
from dwd.codec import (
    budget,
    checkpoint,
    cluster_copy,
    encryption,
    frame,
    high_water_mark,
    join_token,
    known_addresses,
    mirror_set,
    mutes,
    node_settings,
    page,
    sealed_value,
    segment_frames,
    shard_header,
    snapshot_seal,
    superblock,
    volume_identity,
    wal_frame,
    wrapped_key,
)
from dwd.geo.io import sealed_branches
from dwd.model.inode import Inode
from dwd.model.segment import Extent, Segment
from dwd.monitoring.alerting.core import state as alert_state
from dwd.operations.backup.core import manifest as backup_manifest
from dwd.operations.upgrade.core import journal
from dwd.raft import record as raft_record
from dwd.raft import types as raft_types
from dwd.security.audit.core import blocks as audit_blocks
from dwd.statemachine.schema import brick_index, commands, keys, outcomes, partition_table, retention_rows
from dwd.statemachine.schema.lock_table import LockVerdict
from dwd.statemachine.schema.records import HoldRecord
from dwd.storage.metastore import database_file, snapshot_files, sqlite_file
from dwd.wire import (
    brick_messages,
    group_messages,
    journal_records,
    messages,
    peer_messages,
    region_messages,
    remote_mount,
)
from dwd.wire.admin import protocol as admin_protocol
from dwfs.engine import journal_file
from scripts.reference_text import markdown_table, prose, require_same

StructClass: TypeAlias = type[msgspec.Struct]

PROTOCOLS: Final = {
    "Mount protocol": messages,
    "Peer protocol": peer_messages,
    "Region protocol": region_messages,
    "Brick protocol": brick_messages,
    "Group protocol": group_messages,
    "Client-only mount protocol": remote_mount,
    "Admin protocol": admin_protocol,
    "Local journal records": journal_records,
}
# The rows whose class does not name its table in its docstring. Tables Q and o hold outcomes and earlier rows.
UNLABELED_ROWS: Final[dict[str, tuple[StructClass, ...]]] = {
    "E": (Extent,),
    "G": (Segment,),
    "I": (Inode,),
    "Q": (),
    "S": (Segment,),
    "c": (Extent,),
    "o": (),
}
# The tables whose keys are built outside the module of keys.
_OTHER_ROWS: Final[dict[str, tuple[StructClass, ...]]] = {
    "8": (brick_index.HoldingRecord, brick_index.BitmapRecord),
    "9": (brick_index.BitmapRecord,),
    "e": (
        partition_table.GroupRecord,
        partition_table.PartitionRecord,
        partition_table.ArrivalRecord,
        partition_table.HandoverRecord,
        partition_table.BarrierRecord,
    ),
    "r": (retention_rows.RetentionSummary, retention_rows.SealRecord, HoldRecord),
}
# The modules whose fixed layouts are listed with their offsets.
_LAYOUTS: Final = {
    "Pages": page,
    "Superblock": superblock,
    "Snapshot seal": snapshot_seal,
    "Shard header": shard_header,
    "WAL files": wal_frame,
}
# The modules that are described by their docstrings and structs.
_ENCODINGS: Final = {
    "Frames": frame,
    "Sealed values": sealed_value,
    "Volume identity": volume_identity,
    "Mirror set": mirror_set,
    "Checkpoints": checkpoint,
    "High-water marks": high_water_mark,
    "Mutes": mutes,
    "Repair budget": budget,
    "Node settings": node_settings,
    "Known addresses": known_addresses,
    "Copy of the cluster directory": cluster_copy,
    "Database link": database_file,
    "Raft snapshots": snapshot_files,
    "WAL payloads": raft_record,
    "SQLite file": sqlite_file,
    "Join tokens": join_token,
    "Sealed messages": encryption,
    "Wrapped keys": wrapped_key,
    "Transformed segments": segment_frames,
    "Sealed conflict branches": sealed_branches,
    "Backup manifests": backup_manifest,
    "Audit log blocks": audit_blocks,
    "Alert state": alert_state,
    "Upgrade journal": journal,
    "Local journal file": journal_file,
}
_UNSIGNED: Final = {"B": "u8", "H": "u16", "I": "u32", "Q": "u64"}
_UNION_NAMES_MAX: Final = 3  # a larger union of tagged structs is shown as a list of tags
_PROBE: Final = 0xE0  # arguments of key functions are numbered from here, so that they differ from the ASCII prefixes


# ---- Reading the source ----


@cache
def _comments(module: types.ModuleType) -> dict[int, tuple[str, bool]]:
    """Return each comment of a module by line number, and whether it stands alone on its line."""
    tokens = tokenize.generate_tokens(io.StringIO(inspect.getsource(module)).readline)
    return {
        token.start[0]: (token.string.lstrip("# "), token.line.lstrip().startswith("#"))
        for token in tokens
        if token.type == tokenize.COMMENT and not re.match(r"# (noqa|type|fmt|ruff):", token.string)
    }


@cache
def _statements(module: types.ModuleType) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(module)).body


def _comment(module: types.ModuleType, statement: ast.stmt) -> str:
    """Return the comments directly above a statement and on its lines."""
    comments = _comments(module)
    first = statement.lineno
    while comments.get(first - 1, ("", False))[1]:
        first -= 1
    lines = range(first, (statement.end_lineno or statement.lineno) + 1)
    return " ".join(comments[line][0] for line in lines if line in comments)


def _member_comments(kind: type) -> dict[str, str]:
    """Return the comment of each field or enumeration member, including inherited ones."""
    found: dict[str, str] = {}
    for base in reversed(kind.__mro__):
        if not base.__module__.startswith(("dwd.", "dwfs.")):
            continue
        module = importlib.import_module(base.__module__)
        classes = {node.name: node for node in _statements(module) if isinstance(node, ast.ClassDef)}
        for statement in classes[base.__name__].body:
            match statement:
                case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                    found[name] = _comment(module, statement)
                case _:
                    pass
    return found


def _structs(module: types.ModuleType) -> list[StructClass]:
    """Return the structs that a module defines."""
    classes = (value for value in vars(module).values() if inspect.isclass(value))
    return [kind for kind in classes if issubclass(kind, msgspec.Struct) and kind.__module__ == module.__name__]


def _package_structs(package: types.ModuleType) -> list[StructClass]:
    names = (found.name for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."))
    return [kind for name in sorted(names) for kind in _structs(importlib.import_module(name))]


def _tag(kind: StructClass) -> int | str | None:
    return kind.__struct_config__.tag


def _path(module_name: str) -> str:
    return f"`{module_name.replace('.', '/')}.py`"


def _docstring(module: types.ModuleType) -> Iterator[str]:
    """Yield the paragraphs of a module's docstring, keeping its lists and indented tables, and then its path."""
    for paragraph in (inspect.getdoc(module) or "").split("\n\n"):
        if paragraph.startswith(" "):
            yield f"```\n{paragraph}\n```"
        else:
            yield paragraph if paragraph.startswith("- ") else prose(paragraph)
    yield f"Source: {_path(module.__name__)}."


# ---- Structs ----


def _ranges(numbers: Iterable[int]) -> str:
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]} to {run[-1]}" for run in runs)


def _literal(value: object) -> str:
    """Format a default as it is encoded."""
    if value is msgspec.UNSET:
        return "absent"
    match msgspec.to_builtins(value, builtin_types=(bytes,)):
        case None:
            return "nil"
        case bytes(raw):
            return f"0x{raw.hex()}" if raw else '""'
        case plain:
            return msgspec.json.encode(plain).decode().replace("null", "nil")


def _name(kind: type) -> str:
    return kind.__name__.lstrip("_")


class _Types:
    """Formats structs, and records the other structs and the enumerations that their fields refer to."""

    def __init__(self) -> None:
        self._listed: set[type] = set()
        self._structs: set[StructClass] = set()
        self._enumerations: set[type[enum.Enum]] = set()

    def _type(self, hint: object) -> str:
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if origin in {typing.Union, types.UnionType}:
            return self._union(arguments)
        if origin is typing.Literal:
            return " or ".join(map(_literal, arguments))
        if origin is dict:
            return f"{{{self._type(arguments[0])}: {self._type(arguments[1])}}}"
        if origin is not None:
            items = ["…" if item is ... else self._type(item) for item in arguments]
            return f"[{', '.join(items if origin is tuple else [*items, '…'])}]"
        if isinstance(hint, typing.NewType):
            return self._type(hint.__supertype__)
        assert isinstance(hint, type), hint
        if issubclass(hint, msgspec.Struct):
            self._structs.add(hint)
        elif issubclass(hint, enum.Enum):
            self._enumerations.add(hint)
        return {types.NoneType: "nil", msgspec.Raw: "any"}.get(hint, _name(hint))

    def _union(self, members: Sequence[object]) -> str:
        structs = [kind for kind in members if isinstance(kind, type) and issubclass(kind, msgspec.Struct)]
        if len(structs) > _UNION_NAMES_MAX:
            return "operation " + _ranges(tag for tag in map(_tag, structs) if isinstance(tag, int))
        return " or ".join(map(self._type, members))

    def fields(self, kind: StructClass) -> str:
        """Format the fields of a struct in order, one on each line of a table cell."""
        self._listed.add(kind)
        hints, comments = typing.get_type_hints(kind), _member_comments(kind)
        lines = []
        for field in msgspec.structs.fields(kind):
            default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            text = f"{field.encode_name}: {self._type(hints[field.name])}"
            text += "" if field.required else f" = {_literal(default)}"
            lines.append(f"`{text}` {comments[field.name]}".rstrip())
        return "<br>".join(lines)

    def row(self, kind: StructClass) -> tuple[str, str, str]:
        """Return the name, fields and description of a struct."""
        suffix = "" if kind.__struct_config__.array_like else " (map)"
        description = inspect.cleandoc(kind.__doc__ or "").replace("\n- ", "<br>")
        return _name(kind) + suffix, self.fields(kind), description

    def tables(self, kinds: Sequence[StructClass]) -> Iterator[str]:
        """Yield a table of the tagged structs in the order of their tags, and one of the others."""
        tagged = sorted((kind for kind in kinds if _tag(kind) is not None), key=lambda kind: f"{_tag(kind):>4}")
        if tagged:
            rows = ((str(_tag(kind)), *self.row(kind)) for kind in tagged)
            yield markdown_table(("Tag", "Name", "Fields", "Description"), rows)
        if untagged := [kind for kind in kinds if _tag(kind) is None]:
            yield markdown_table(("Name", "Fields", "Description"), map(self.row, untagged))

    def nested(self) -> str:
        """Return a table of the structs that fields refer to and that no earlier table lists."""
        rows = []
        while remaining := self._structs - self._listed:
            rows += [(*self.row(kind), _path(kind.__module__)) for kind in remaining]
        return markdown_table(("Name", "Fields", "Description", "Source"), sorted(rows))

    def enumerations(self, *more: type[enum.Enum]) -> str:
        """Return a table of the enumerations that fields refer to, and of `more`."""
        rows = []
        for kind in self._enumerations.union(more):
            comments = _member_comments(kind)
            members = kind.__members__.items()
            values = (f"`{_literal(member.value)}` {name} {comments[name]}".rstrip() for name, member in members)
            rows.append((_name(kind), "<br>".join(values), kind.__doc__ or ""))
        return markdown_table(("Name", "Values", "Description"), sorted(rows))


# ---- The state store ----


def _key_layout(function: Callable[[], object]) -> str:
    """Find the layout of a key by calling its function with a distinct value for each argument."""
    encodings: dict[bytes, str] = {}

    def probe(name: str, hint: object) -> object:
        if isinstance(hint, typing.NewType):
            return probe(hint.__name__ if hint.__supertype__ is bytes else name, hint.__supertype__)
        if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
            return hint(*(probe(*field) for field in typing.get_type_hints(hint).items()))
        number = _PROBE + len(set(encodings.values()))
        if hint is int:
            encodings.update({number.to_bytes(size, "big"): f"{name} (u{8 * size})" for size in (8, 2, 1)})
            return number
        encodings[chr(number).encode()] = name
        return chr(number) if hint is str else chr(number).encode()

    parameters = inspect.signature(function).parameters.values()
    key = function(*(probe(parameter.name, parameter.annotation) for parameter in parameters))
    assert isinstance(key, bytes), function
    parts = re.findall(b"|".join([*map(re.escape, encodings), b"[A-Za-z0-9]+", b"\0"]), key)
    assert b"".join(parts) == key, function
    return ", ".join(encodings.get(part) or ("0x00" if part == b"\0" else f"`{part.decode()}`") for part in parts)


def _keys() -> list[tuple[str, str, str]]:
    """Return the table, layout and description of each kind of key."""
    rows = [(key.decode(), f"`{key.decode()}`", "A single row.") for key in vars(keys).values() if type(key) is bytes]
    for _, function in inspect.getmembers(keys, inspect.isfunction):
        if found := re.match(r"Return a key of table (\w): (.*)", inspect.getdoc(function) or "", re.DOTALL):
            rows.append((found[1], _key_layout(function), found[2][0].upper() + found[2][1:]))
    return sorted(rows)


def _state_store(described: _Types) -> Iterator[str]:
    tables: dict[StructClass, list[str]] = defaultdict(list)
    for kind in _package_structs(dwd.statemachine):
        for letter in re.findall(r"\bTable (\w):", kind.__doc__ or ""):
            tables[kind].append(letter)
    labeled = {letter for letters in tables.values() for letter in letters}
    key_rows = _keys()
    require_same("UNLABELED_ROWS", UNLABELED_ROWS, {row[0] for row in key_rows} - labeled)
    for letter, kinds in (UNLABELED_ROWS | _OTHER_ROWS).items():
        for kind in kinds:
            tables[kind].append(letter)
    yield "## Store keys"
    yield f"A key begins with the letter of its table, and its numbers are big-endian. Source: {_path(keys.__name__)}."
    yield markdown_table(("Table", "Key", "Contents"), key_rows)
    yield "## Store rows"
    rows = ((", ".join(letters), *described.row(kind)) for kind, letters in tables.items())
    yield markdown_table(("Table", "Name", "Fields", "Description"), sorted(rows))


# ---- Fixed layouts ----


def _layout(layout: str, comment: str) -> str:
    """Format a `struct` format whose comment names its fields in order, optionally followed by a remark."""
    listed, _, remark = comment.partition("; ")
    names = re.split(r", (?![^(]*\))", listed)
    rows, offset = [], 0
    for count, code in re.findall(r"(\d*)([A-Za-z])", layout):
        size = struct.calcsize(f"<{count}{code}")
        rows.append((str(offset), _UNSIGNED.get(code, f"bytes ({size})"), "zeros" if code == "x" else names.pop(0)))
        offset += size
    assert not names, comment
    if remark:
        rows.append((str(offset), "", remark))
    return markdown_table(("Offset", "Type", "Field"), rows)


def _layouts(module: types.ModuleType) -> Iterator[str]:
    """Yield the magic numbers of a module, and its `struct` formats that have a comment."""
    tables = []
    for statement in _statements(module):
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=bytes(magic))) if "MAGIC" in name:
                yield f"The {name.strip('_').replace('_', ' ').lower()} is `{repr(magic)[2:-1]}`."
            case ast.AnnAssign(value=ast.Call(func=function, args=[ast.Constant(value=str(layout))])):
                if ast.unparse(function).endswith("Struct") and (comment := _comment(module, statement)):
                    tables.append(_layout(layout, comment))
            case _:
                pass
    yield from tables


# ---- The page ----


def _protocols(described: _Types) -> Iterator[str]:
    sent = (kind for kind in _package_structs(dwd.wire) if _tag(kind) is not None)
    require_same("PROTOCOLS", (module.__name__ for module in PROTOCOLS.values()), (kind.__module__ for kind in sent))
    for title, module in PROTOCOLS.items():
        yield f"## {title}"
        yield from _docstring(module)
        yield from described.tables([kind for kind in _structs(module) if kind.__struct_config__.array_like])
    yield "## Raft messages"
    yield from described.tables(typing.get_args(raft_types.Message))


def formats() -> Iterator[str]:
    """Yield the blocks of the page. Raises Mismatch."""
    described = _Types()
    yield "# Format reference"
    yield prose("""This page lists the fields of commands, rows, messages and files. [Formats](../internals/formats.md)
        gives the rules of compatibility and the formats that the source does not declare in this way.""")
    yield prose("""A struct is a msgpack array of its fields in the order shown, after its tag if it has one. A struct
        marked "(map)" is encoded by field name instead. `[T, …]` is a list, and `= value` is the default of a field
        that an earlier release may omit.""")
    yield "## Log commands"
    yield from described.tables([commands.Command])
    yield from described.tables(typing.get_args(commands.Operation))
    yield "## Outcomes"
    yield from described.tables(typing.get_args(outcomes.Outcome))
    yield from _state_store(described)
    yield from _protocols(described)
    yield "## Fixed layouts"
    yield prose("""Integers are little-endian, and offsets count from the start of each table. The superblock, snapshot
        seal and shard header are the bodies of pages, and so begin at offset 16 of their files.""")
    for title, module in _LAYOUTS.items():
        yield f"### {title}"
        yield from _docstring(module)
        yield from _layouts(module)
    yield "## Files and encodings"
    for title, module in _ENCODINGS.items():
        yield f"### {title}"
        yield from _docstring(module)
        yield from described.tables([] if module is frame else _structs(module))
    yield "## Nested values"
    yield described.nested()
    yield "## Enumerations"
    yield described.enumerations(LockVerdict)
