"""Every kind of change against every other, made in two regions that do not know of each other: what both show then.

A change of the golden table is a decision. Run with DWFS_WRITE_MATRIX=1 to write it anew, and read what differs.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeAlias

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.geo.shipping import CHANGES
from dwd.statemachine.namespace.queries import lookup
from dwd.statemachine.schema.commands import (
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Unlink,
)
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, FILE, LINK, NAMES, Site, exchange, make, sites, write

TABLE: Final = Path(__file__).parents[3] / "golden/merging_matrix_v1.txt"
NOON: Final = 1_797_606_240 * 1_000_000_000  # 2026-12-18 15.04

_AT_FIRST: Final = b"at first"  # the attribute of /full/old

Act: TypeAlias = Callable[[Site], Operation]


def _number(site: Site, name: bytes, parent: InodeNumber = ROOT) -> InodeNumber:
    found = lookup(site.state, parent, name)
    assert found is not None
    return found.number


def _old(site: Site) -> InodeNumber:
    return _number(site, b"old", _number(site, b"full"))


ACTS: Final[dict[str, Act]] = {
    "make file new": lambda s: MakeNode(ROOT, b"new", s.next_number(), FILE, 0, 0),
    "make directory new": lambda s: MakeNode(ROOT, b"new", s.next_number(), DIRECTORY, 0, 0),
    "link file to new": lambda s: Link(_number(s, b"file"), ROOT, b"new"),
    "rename file to new": lambda _: Rename(ROOT, b"file", ROOT, b"new"),
    "move file to full": lambda s: Rename(ROOT, b"file", _number(s, b"full"), b"file"),
    "put other in place of file": lambda _: Rename(ROOT, b"other", ROOT, b"file"),
    "swap file and other": lambda _: Rename(ROOT, b"file", ROOT, b"other", exchange=True),
    "remove file": lambda _: Unlink(ROOT, b"file"),
    "write to file": lambda s: write(_number(s, b"file"), 0, NAMES[s.number].encode()),
    "cut file": lambda s: SetAttributes(_number(s, b"file"), size=s.number),
    "set mode of file": lambda s: SetAttributes(_number(s, b"file"), mode=0o600 + s.number),
    "set owner of file": lambda s: SetAttributes(_number(s, b"file"), uid=s.number),
    "set attribute of file": lambda s: SetXattr(_number(s, b"file"), b"user.a", NAMES[s.number].encode()),
    "remove empty": lambda _: RemoveDirectory(ROOT, b"empty"),
    "make file in empty": lambda s: MakeNode(_number(s, b"empty"), b"in", s.next_number(), FILE, 0, 0),
    "move empty into full": lambda s: Rename(ROOT, b"empty", _number(s, b"full"), b"empty"),
    "move full into empty": lambda s: Rename(ROOT, b"full", _number(s, b"empty"), b"full"),
    "make symbolic link new": lambda s: MakeNode(ROOT, b"new", s.next_number(), LINK, 0, 0, 0, b"to-%d" % s.number),
    "set times of file": lambda s: SetAttributes(_number(s, b"file"), mtime=NOON - s.number),
    "set attribute of old": lambda s: SetXattr(_old(s), b"user.a", NAMES[s.number].encode()),
    "remove attribute of old": lambda s: RemoveXattr(_old(s), b"user.a"),
    "remove old": lambda s: Unlink(_number(s, b"full"), b"old"),
}


def begun() -> list[Site]:
    """Two regions that show /file, /other, /full/old and /empty."""
    both = sites(2)
    first = both[0]
    for name in (b"file", b"other"):
        first.do(write(make(first, name, NOON), 0, name), NOON)
    full = make(first, b"full", NOON, DIRECTORY)
    first.do(SetXattr(make(first, b"old", NOON, parent=full), b"user.a", _AT_FIRST), NOON)
    make(first, b"empty", NOON, DIRECTORY)
    exchange(both, NOON)
    return both


def shown(site: Site) -> str:
    """All names, with what differs from how it was made."""
    parts = []
    for path, about in sorted(site.tree().items()):
        assert isinstance(about, tuple)
        mode, links, uid, xattrs, content = about[1], about[2], about[3], about[-2], about[-1]
        if path == b"/":
            continue
        if mode & 0o170000 == DIRECTORY & 0o170000:
            parts.append(path.decode() + "/")
            continue
        more = [f"{links} links"] if links > 1 else []
        more += [f"{mode & 0o777:o}"] if mode & 0o777 != 0o644 else []
        more += [f"uid {uid}"] if uid not in {0, 1000} else []
        more += [f"time of {NAMES[NOON - about[6]]}"] if NOON - about[6] in NAMES else []
        more += [f"{name.decode()}={value.decode()}" for name, value in xattrs.items() if value != _AT_FIRST]
        more += ["no attribute"] if path.endswith(b"/old") and not xattrs else []
        parts.append(f"{path.decode()}={content.decode()}" + (f" [{', '.join(more)}]" if more else ""))
    return "  ".join(parts)


def outcome(first: Act, second: Act) -> str:
    """What both regions show when each has heard of the other's change."""
    eu, us = begun()
    eu.do(first(eu), NOON + 1)
    us.do(second(us), NOON + 2)
    exchange([eu, us], NOON + 3)
    assert shown(eu) == shown(us)
    for site in (eu, us):
        site.check()
    return shown(eu)


def test_every_command_of_users_is_among_them() -> None:
    """One that is added needs its row and column. A conflict can be settled only behind such a pair."""
    site = begun()[0]
    assert {type(act(site)) for act in ACTS.values()} == CHANGES - {MarkConflictResolved}


def test_every_change_against_every_other() -> None:
    """Both regions show the same, and it is what was decided."""
    table = [f"{one} | {other} -> {outcome(ACTS[one], ACTS[other])}" for one in ACTS for other in ACTS]
    if os.environ.get("DWFS_WRITE_MATRIX"):
        TABLE.write_text("\n".join(table) + "\n")
    decided = TABLE.read_text().splitlines()
    assert [(now, then) for now, then in zip(table, decided, strict=True) if now != then] == []
