"""What a mount foresees, and what it leaves to the daemon."""

import stat
import tracemalloc

import pytest

from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import KIB
from dwd.statemachine.schema.commands import (
    Command,
    Link,
    MakeNode,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Unlink,
)
from dwfs.cache.inodes import AHEAD, InodeCache
from dwfs.cache.names import FREE, NameCache
from dwfs.cache.speculative_apply import XATTRS_MAX, SpeculativeState
from dwfs.client.client import NamespaceOperation

FILE, DIRECTORY = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755


class Known:
    """All that a mount knows, with an empty root."""

    def __init__(self, entries: int = 0) -> None:
        self.inodes, self.names = InodeCache(), NameCache()
        self.foresight = SpeculativeState(self.inodes, self.names)
        root = Inode(LogIndex(5), ROOT, DIRECTORY, 2, 0, 0, 1, 1, 1, size=entries)
        self.inodes.put(root)

    def do(self, operation: NamespaceOperation, time: int = 9) -> Inode | None:
        """What a command is about, as it will be."""
        done = self.foresight.foresee(Command(time, operation))
        return None if done is None else done.inodes[0]

    def make(self, name: bytes, number: int, mode: int = FILE, parent: InodeNumber = ROOT) -> Inode | None:
        """Something new."""
        return self.do(MakeNode(parent, name, InodeNumber(number), mode, 1, 1))


def test_a_new_file_in_a_directory_that_is_known_whole() -> None:
    """It has the time that was said and a revision that no log has; the directory counts it, and its name is taken."""
    known = Known()
    made = known.make(b"a", 7)
    assert made is not None
    assert (made.number, made.mtime) == (7, 9)
    assert made.changed > AHEAD
    root = known.inodes.get(ROOT)
    assert root is not None
    assert (root.size, root.mtime) == (1, 9)
    assert known.names.get(ROOT, b"a") == 7
    assert known.foresight.is_free(ROOT, b"b")


def test_what_is_not_known_is_the_daemons() -> None:
    """A name that nobody looked up, a directory or a file that is not cached, bytes beyond a new end."""
    known = Known(entries=1)
    assert known.make(b"a", 7) is None
    assert known.make(b"a", 7, parent=InodeNumber(3)) is None
    known.names.learn(ROOT, ((b"a", FREE),), asked=0)
    made = known.make(b"a", 7)
    assert made is not None
    assert known.make(b"b", 8) is None, "one of two entries is known"
    large = Inode(LogIndex(6), InodeNumber(9), FILE, 1, 0, 0, 1, 1, 1, size=10, allocated=10)
    known.inodes.put(large)
    assert known.do(SetAttributes(large.number, size=5)) is None
    assert known.inodes.get(large.number) == large


def test_what_would_be_refused_is_the_daemons() -> None:
    """It has the last word, should something be known wrongly here."""
    known = Known()
    known.make(b"a", 7)
    changes = known.inodes.changes
    assert known.make(b"a", 8) is None
    assert known.do(Unlink(ROOT, b"b")) is None
    assert known.inodes.changes == changes


def test_a_directory_that_loses_names_stays_whole() -> None:
    """What is gone is free, and costs no memory; where names are not all known, a free one is remembered."""
    known = Known()
    known.make(b"a", 7)
    known.make(b"b", 8)
    known.do(Unlink(ROOT, b"a"))
    assert known.names.get(ROOT, b"a") is None
    assert known.foresight.is_free(ROOT, b"a")
    partly = Known(entries=5)
    partly.names.learn(ROOT, ((b"a", FREE),), asked=0)
    partly.make(b"a", 7)
    partly.do(Unlink(ROOT, b"a"))
    assert partly.names.get(ROOT, b"a") == FREE
    assert not partly.foresight.is_free(ROOT, b"b")


def test_renames_and_links() -> None:
    """Names follow, also over another, and from one directory to another."""
    known = Known()
    known.make(b"d", 6, DIRECTORY)
    known.make(b"a", 7)
    known.make(b"b", 8)
    done = known.foresight.foresee(Command(9, Rename(ROOT, b"a", ROOT, b"b")))
    assert done is not None
    assert done.orphans == (8,)
    assert [known.names.get(ROOT, name) for name in (b"a", b"b")] == [None, 7]
    linked = known.do(Link(InodeNumber(7), InodeNumber(6), b"c"))
    assert linked is not None
    assert linked.links == 2
    known.do(Rename(ROOT, b"b", InodeNumber(6), b"e"))
    assert [known.names.get(InodeNumber(6), name) for name in (b"c", b"e")] == [7, 7]
    assert known.foresight.is_free(ROOT, b"b")
    known.do(Rename(ROOT, b"d", ROOT, b"d"))
    assert known.names.get(ROOT, b"d") == 6


def test_extended_attributes() -> None:
    """A new file has none; what was set is known, and what another start set is the daemon's to say."""
    known = Known()
    made = known.make(b"a", 7)
    assert made is not None
    assert known.do(SetXattr(made.number, b"user.a", b"v")) is not None
    assert known.foresight.known_xattr(made.number, b"user.a") == b"v"
    assert known.do(SetXattr(made.number, b"user.b", b"w")) is None, "what it had before may be anything"
    assert known.do(RemoveXattr(made.number, b"user.a")) is not None
    assert known.foresight.known_xattr(made.number, b"user.a") is None
    for number in range(XATTRS_MAX + 1):
        known.foresight.learn_xattr(InodeNumber(number), b"user.a", b"v")
    assert known.foresight.known_xattr(InodeNumber(0), b"user.a") is None


@pytest.mark.parametrize("asked", [0, 1])
def test_an_answer_to_an_old_question_teaches_no_names(asked: int) -> None:
    """Who asked before a name went may be told of it after."""
    known = Known()
    known.make(b"a", 7)
    known.do(Unlink(ROOT, b"a"))
    known.names.learn(ROOT, ((b"a", InodeNumber(7)),), asked)
    assert known.foresight.is_free(ROOT, b"a")


def test_the_daemon_confirms() -> None:
    """Its revision takes the place of what was foreseen, but not of what was foreseen after."""
    known = Known()
    made = known.make(b"a", 7)
    assert made is not None
    first = known.inodes.changes
    changed = known.do(SetAttributes(made.number, mode=0o600))
    stored = Inode(LogIndex(6), made.number, FILE, 1, 1, 1, 9, 9, 9)
    known.inodes.confirm((stored,), first)
    assert known.inodes.get(made.number) == changed
    stored = Inode(LogIndex(8), made.number, stat.S_IFREG | 0o600, 1, 1, 1, 9, 9, 9)
    known.inodes.confirm((stored,), first + 1)
    assert known.inodes.get(made.number) == stored
    known.inodes.put(Inode(LogIndex(7), made.number, FILE, 1, 1, 1, 9, 9, 9))
    assert known.inodes.get(made.number) == stored


def test_names_that_were_shed_make_a_directory_less_than_whole() -> None:
    """Those of the directory that was changed longest ago go first; then the daemon is asked for what is free."""
    names = NameCache(names_max=7)  # five, and three directories
    for change, (parent, name) in enumerate([(1, b"a"), (2, b"b"), (2, b"c"), (1, b"d"), (3, b"e")], start=1):
        names.put(InodeNumber(parent), name, InodeNumber(9), change)
    sizes = ((1, 2), (2, 2), (3, 1))
    assert [names.is_whole(InodeNumber(parent), size) for parent, size in sizes] == [True, False, True]
    names.clear(6)
    names.learn(InodeNumber(1), ((b"a", InodeNumber(9)),), asked=5)
    assert names.get(InodeNumber(1), b"a") is None, "it was asked for before all was forgotten"


def test_directories_that_came_and_went_take_no_memory() -> None:
    """Each has had a name, and has none any more; or was only asked for one that is free."""
    names = NameCache(names_max=64)
    tracemalloc.start()
    for number in range(2, 10_000):
        names.put(InodeNumber(number), b"a", InodeNumber(1), number)
        names.drop(InodeNumber(number), b"a", number)
        names.missed(InodeNumber(-number))
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held < 256 * KIB


def test_an_old_answer_fills_in_what_was_not_changed_since() -> None:
    """A page may be read while names come and go; with what was done here it makes the directory whole."""
    known = Known(entries=3)  # a, b and c
    known.names.learn(ROOT, ((b"a", InodeNumber(7)), (b"new", FREE)), asked=0)
    known.inodes.put(Inode(LogIndex(4), InodeNumber(7), FILE, 1, 0, 0, 1, 1, 1))
    asked = known.inodes.changes
    known.do(Unlink(ROOT, b"a"))
    known.make(b"new", 10)
    page = tuple((name, InodeNumber(number)) for number, name in enumerate((b"a", b"b", b"c"), start=7))
    known.names.learn(ROOT, page, asked)
    assert [known.names.get(ROOT, name) for name in (b"a", b"b", b"c", b"new")] == [FREE, 8, 9, 10]
    assert known.foresight.is_free(ROOT, b"d")


def test_a_directory_is_read_when_free_names_are_looked_for() -> None:
    """The more of them, the larger it may be."""
    names = NameCache()
    worth = {number: names.missed(ROOT) for number in range(1, 200)}
    assert {number: entries for number, entries in worth.items() if entries} == {2: 2048, 16: 16_384, 128: 131_072}
