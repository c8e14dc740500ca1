"""What a bug might do to a region: changes of its rows that no other region hears of."""

from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.apply import _dispatch
from dwd.statemachine.namespace import files
from dwd.statemachine.schema.commands import (
    FileData,
    MakeNode,
    Operation,
    Rename,
    SetAttributes,
    SetXattr,
    StoreData,
    Unlink,
)
from tests.unit.statemachine.geo.sites import Site, enter, found, sync
from tests.unit.statemachine.volume import FILE


@attrs.frozen
class Plant:
    """What differs by it, and of which files bytes have to come."""

    differing: set[InodeNumber]
    fetched: set[InodeNumber] = attrs.field(factory=set)


def two_alike() -> tuple[Site, Site, list[InodeNumber]]:
    """A home, a region that has all of it, and their files, each of which is called by its number."""
    home = found()
    numbers = [home.make(b"%d" % home.next_number).number for _ in range(10)]
    for number in numbers:
        home.write(number, 0, b"bytes of %d" % number)
    away = enter("two", [home])
    sync(home, away)
    return home, away, numbers


def silently(site: Site, operation: Operation) -> None:
    """Nothing of it is shipped."""
    _dispatch(site.state, operation)
    site.state.put_volume()


def another_owner(site: Site, number: InodeNumber) -> Plant:
    """Its bytes are right."""
    site.state.put_inode(replace(site.inode(number), uid=666))
    return Plant({number})


def an_attribute_more(site: Site, number: InodeNumber) -> Plant:
    """An extended one."""
    silently(site, SetXattr(number, b"user.x", b"y"))
    return Plant({number})


def other_bytes(site: Site, number: InodeNumber) -> Plant:
    """As many, of another time."""
    silently(site, StoreData(None, (FileData(number, (), ((0, b"WRONG"),), 12345),)))
    return Plant({number}, {number})


def shorter(site: Site, number: InodeNumber) -> Plant:
    """Cut off."""
    silently(site, SetAttributes(number, size=2))
    return Plant({number}, {number})


def a_hole(site: Site, number: InodeNumber) -> Plant:
    """Size and times are right."""
    inode = site.inode(number)
    files.resize(site.state, files.resize(site.state, inode, 2), inode.size)
    site.state.put_volume()
    return Plant({number}, {number})


def another_name(site: Site, number: InodeNumber) -> Plant:
    """Its time of change is another by that."""
    silently(site, Rename(ROOT, b"%d" % number, ROOT, b"renamed"))
    return Plant({ROOT, number})


def gone(site: Site, number: InodeNumber) -> Plant:
    """With its name."""
    silently(site, Unlink(ROOT, b"%d" % number))
    return Plant({ROOT, number}, {number})


def one_too_many(site: Site, _: InodeNumber) -> Plant:
    """The home never had it."""
    number = site.next_number
    silently(site, MakeNode(ROOT, b"extra", number, FILE, 0, 0))
    return Plant({ROOT, number})


PLANTS: Final = (another_owner, an_attribute_more, other_bytes, shorter, a_hole, another_name, gone, one_too_many)
