"""The merged result of every pair of concurrent changes in two regions, compared with a golden table.

Changing the table is a design decision. Run with DWFS_WRITE_MATRIX=1 to regenerate it, and review the diff.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeAlias, get_args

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
    ShippedFileOperation,
    Unlink,
)
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, FILE, LINK, NAMES, Site, exchange, make, sites, write

TABLE: Final = Path(__file__).parents[3] / "golden/merging_matrix_v1.txt"
NOON: Final = 1_797_606_240 * 1_000_000_000  # 2026-12-18 15.04

_INITIAL_XATTR: Final = b"at first"  # the xattr value of /full/old

Action: TypeAlias = Callable[[Site], Operation]


def _number(site: Site, name: bytes, parent: InodeNumber = ROOT) -> InodeNumber:
    found = lookup(site.state, parent, name)
    assert found is not None
    return found.number


def _old(site: Site) -> InodeNumber:
    return _number(site, b"old", _number(site, b"full"))


ACTIONS: Final[dict[str, Action]] = {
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


def initial_pair() -> list[Site]:
    """Return two regions that both have /file, /other, /full/old and /empty."""
    both = sites(2)
    first = both[0]
    for name in (b"file", b"other"):
        first.do(write(make(first, name, NOON), 0, name), NOON)
    full = make(first, b"full", NOON, DIRECTORY)
    first.do(SetXattr(make(first, b"old", NOON, parent=full), b"user.a", _INITIAL_XATTR), NOON)
    make(first, b"empty", NOON, DIRECTORY)
    exchange(both, NOON)
    return both


def describe_tree(site: Site) -> str:
    """Describe every path, with the attributes that differ from their initial values."""
    parts = []
    for path, row in sorted(site.tree().items()):
        assert isinstance(row, tuple)
        mode, links, uid, xattrs, content = row[1], row[2], row[3], row[-2], row[-1]
        if path == b"/":
            continue
        if mode & 0o170000 == DIRECTORY & 0o170000:
            parts.append(path.decode() + "/")
            continue
        details = [f"{links} links"] if links > 1 else []
        details += [f"{mode & 0o777:o}"] if mode & 0o777 != 0o644 else []
        details += [f"uid {uid}"] if uid not in {0, 1000} else []
        details += [f"time of {NAMES[NOON - row[6]]}"] if NOON - row[6] in NAMES else []
        details += [f"{name.decode()}={value.decode()}" for name, value in xattrs.items() if value != _INITIAL_XATTR]
        details += ["no attribute"] if path.endswith(b"/old") and not xattrs else []
        parts.append(f"{path.decode()}={content.decode()}" + (f" [{', '.join(details)}]" if details else ""))
    return "  ".join(parts)


def outcome(first: Action, second: Action) -> str:
    """Return the tree that both regions have after they exchange two concurrent changes."""
    eu, us = initial_pair()
    eu.do(first(eu), NOON + 1)
    us.do(second(us), NOON + 2)
    exchange([eu, us], NOON + 3)
    assert describe_tree(eu) == describe_tree(us)
    for site in (eu, us):
        site.check()
    return describe_tree(eu)


def test_the_matrix_covers_every_user_command() -> None:
    """A new command needs a row and a column. MarkConflictResolved is exempt, as it needs a prior conflict."""
    site = initial_pair()[0]
    refused = get_args(ShippedFileOperation)
    assert {type(action(site)) for action in ACTIONS.values()} == CHANGES - {MarkConflictResolved, *refused}


def test_every_pair_of_concurrent_changes_matches_the_golden_table() -> None:
    """Both regions also converge to the same tree."""
    table = [
        f"{action} | {other} -> {outcome(ACTIONS[action], ACTIONS[other])}" for action in ACTIONS for other in ACTIONS
    ]
    if os.environ.get("DWFS_WRITE_MATRIX"):
        TABLE.write_text("\n".join(table) + "\n")
    golden = TABLE.read_text().splitlines()
    assert [(actual, expected) for actual, expected in zip(table, golden, strict=True) if actual != expected] == []
