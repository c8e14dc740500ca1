"""Names and attributes: what is asked, what is remembered, and what a change makes void."""

import errno
import os
import stat

import pytest
from trio.testing import MockClock

from dwd.model.errors import NamespaceRefusal, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.commands import LeaveWhiteout, Rename, SetAttributes
from dwd.wire.messages import GetInode, GetXattr, ListXattrs, Lookup
from tests.unit.dwfs.engine.conftest import World


async def test_an_inode_is_asked_for_once_while_the_volume_is_ours(world: World, autojump_clock: MockClock) -> None:
    """What an answer said of it is enough; on a shared volume each look asks."""
    made = await world.make()
    for _ in range(3):
        assert (await world.namespace.attributes(made.number)).number == made.number
    assert world.client.asked_for(GetInode) == 0
    world.coherence.recall()
    world.inodes.forget_all()
    for _ in range(3):
        await world.namespace.attributes(made.number)
    assert world.client.asked_for(GetInode) == 3


async def test_dirty_bytes_are_part_of_the_attributes(world: World, autojump_clock: MockClock) -> None:
    """Size and blocks, before they are stored."""
    _, fh = await world.open()
    await world.files.write(fh, 10, b"content")
    shown = await world.namespace.lookup(ROOT, b"file")
    assert shown is not None
    assert (shown.size, shown.stat_blocks) == (17, 1)


async def test_an_absent_name(world: World, autojump_clock: MockClock) -> None:
    """Is no error here: the kernel may remember that it is free."""
    assert await world.namespace.lookup(ROOT, b"none") is None
    assert world.references.holding() == ()


async def test_dots_are_answered_from_the_inode(world: World, autojump_clock: MockClock) -> None:
    """The daemon stores no such names."""
    for name in (b".", b".."):
        found = await world.namespace.lookup(ROOT, name)
        assert found is not None
        assert found.number == ROOT
    assert world.client.asked_for(Lookup) == 0


async def test_a_name_too_long(world: World, autojump_clock: MockClock) -> None:
    """Is refused here, by every call that takes one."""
    long = b"n" * 256
    for action in (
        world.namespace.lookup(ROOT, long),
        world.make(long),
        world.namespace.unlink(ROOT, long),
        world.namespace.remove_directory(ROOT, long),
        world.namespace.link(ROOT, ROOT, long),
        world.namespace.rename(Rename(ROOT, b"a", ROOT, long)),
    ):
        with pytest.raises(NamespaceRefusal) as raised:
            await action
        assert raised.value.number == errno.ENAMETOOLONG


async def test_a_rename_over_another_sends_the_bytes_first(world: World, autojump_clock: MockClock) -> None:
    """A crash leaves the old or the new content, never an empty file."""
    old, _ = await world.open(b"old")
    new, fh = await world.open(b"new")
    await world.files.write(fh, 0, b"content")
    await world.namespace.rename(Rename(ROOT, b"new", ROOT, b"old"))
    assert world.stored(new.number) == b"content"
    found = await world.namespace.lookup(ROOT, b"old")
    assert found is not None
    assert found.number == new.number
    assert world.references.is_orphan(old.number)


async def test_a_rename_to_a_free_name_sends_nothing(world: World, autojump_clock: MockClock) -> None:
    """With NOREPLACE there is nothing that a crash could lose."""
    _, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    await world.namespace.rename(Rename(ROOT, b"file", ROOT, b"other", replace=False))
    assert world.client.stores == []


@pytest.mark.parametrize("replace", [False, True])
async def test_beside_others_every_rename_comes_behind_the_bytes(
    world: World, autojump_clock: MockClock, replace: bool
) -> None:
    """Who sees the name may use the file at once, also when this mount is killed."""
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    world.coherence.recall()
    await world.namespace.rename(Rename(ROOT, b"file", ROOT, b"other", replace=replace))
    assert world.stored(made.number) == b"content"


async def test_an_exchange_comes_behind_the_bytes_of_both(world: World, autojump_clock: MockClock) -> None:
    """Each takes the place of the other."""
    files = [await world.open(name) for name in (b"old", b"new")]
    for _, fh in files:
        await world.files.write(fh, 0, b"content")
    await world.namespace.rename(Rename(ROOT, b"new", ROOT, b"old", exchange=True))
    assert [world.stored(made.number) for made, _ in files] == [b"content"] * 2


async def _closed_and_refused(world: World) -> InodeNumber:
    """The file `new`, whose bytes the daemon is going to refuse; `old` is there, too."""
    await world.make(b"old")
    made, fh = await world.open(b"new")
    await world.files.write(fh, 0, b"content")
    await world.files.flush(fh)
    world.files.release(fh)
    world.client.failures.append(NamespaceRefusal(errno.EIO))
    return made.number


@pytest.mark.parametrize("is_sent", [False, True], ids=["by the rename", "before it"])
async def test_a_file_whose_bytes_were_refused_replaces_nothing(
    world: World, autojump_clock: MockClock, is_sent: bool
) -> None:
    """However often it is tried. It may be put aside under a free name, and is no better for that."""
    await _closed_and_refused(world)
    old = world.client.volume.find(b"old")
    if is_sent:
        await world.flusher.drain()
    for name, free in ((b"new", b"aside"), (b"aside", b"new")):
        for exchange in (False, True):
            with pytest.raises(NamespaceRefusal) as raised:
                await world.namespace.rename(Rename(ROOT, name, ROOT, b"old", exchange=exchange))
            assert raised.value.number == errno.EIO
        await world.namespace.rename(Rename(ROOT, name, ROOT, free))
    assert world.client.volume.find(b"old") == old


@pytest.mark.parametrize("is_emptied", [False, True], ids=["fsync has told", "it is written anew"])
async def test_a_file_whose_bytes_were_refused_may_replace_again(
    world: World, autojump_clock: MockClock, is_emptied: bool
) -> None:
    """Then nothing is missing that its program does not know of."""
    number = await _closed_and_refused(world)
    await world.flusher.drain()
    fh = await world.files.open(number, os.O_WRONLY | (os.O_TRUNC if is_emptied else 0), privileged=False)
    if not is_emptied:
        with pytest.raises(NamespaceRefusal):
            await world.files.fsync(fh)
    await world.namespace.rename(Rename(ROOT, b"new", ROOT, b"old"))
    assert world.client.volume.find(b"new") is None


async def test_a_stored_file_whose_removal_is_declined_has_lost_nothing(
    world: World, autojump_clock: MockClock
) -> None:
    """Neither fsync nor the mount's end says so."""
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    await world.files.fsync(fh)
    world.files.release(fh)
    world.client.declines.append(NamespaceRefusal(errno.EIO))
    await world.namespace.unlink(ROOT, b"file")
    assert world.stored(made.number) == b"content"
    assert world.flusher.lost_files() == 0
    await world.files.fsync(await world.files.open(made.number, os.O_RDONLY, privileged=False))


async def test_a_file_whose_removal_is_declined_has_lost_its_bytes(world: World, autojump_clock: MockClock) -> None:
    """They were dropped with its name."""
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    world.files.release(fh)
    world.client.catch_up()
    world.client.declines.append(NamespaceRefusal(errno.EIO))
    await world.namespace.unlink(ROOT, b"file")
    assert world.stored(made.number) == b""
    with pytest.raises(NamespaceRefusal):
        await world.files.fsync(await world.files.open(made.number, os.O_RDONLY, privileged=False))


async def test_a_whiteout_is_the_daemons_to_leave(world: World, autojump_clock: MockClock) -> None:
    """What is known of the directory is true behind it; a daemon that knows of none is not asked."""
    world.welcome(exclusive=True)
    await world.make(b"file")
    move = LeaveWhiteout(ROOT, b"file", ROOT, b"other", True, InodeNumber(0), 0, 0)
    world.client.leaves_whiteouts = False
    with pytest.raises(NamespaceRefusal) as raised:
        await world.namespace.rename(move)
    assert raised.value.number == errno.EINVAL
    world.client.leaves_whiteouts = True
    await world.namespace.rename(move)
    left = await world.namespace.lookup(ROOT, b"file")
    assert left is not None
    assert left.mode == stat.S_IFCHR
    assert left == world.client.volume.find(b"file")


async def test_extended_attributes_of_a_file_without_any_ask_nothing(world: World, autojump_clock: MockClock) -> None:
    """Ls and cp look for them at every file."""
    made = await world.make()
    assert await world.namespace.xattrs(made.number, privileged=True) == []
    with pytest.raises(NamespaceRefusal) as raised:
        await world.namespace.xattr(made.number, b"user.a")
    assert raised.value.number == errno.ENODATA
    with pytest.raises(NamespaceRefusal) as raised:
        await world.namespace.set_xattr(made.number, b"other.a", b"")
    assert raised.value.number == errno.EOPNOTSUPP
    assert world.client.asked_for(GetXattr) == world.client.asked_for(ListXattrs) == 0


async def test_a_prefix_alone_is_no_attribute(world: World, autojump_clock: MockClock) -> None:
    """As on a local disk: EINVAL, whatever is done with it."""
    made = await world.make()
    for prefix in (b"user.", b"trusted.", b"security."):
        for action in (
            world.namespace.set_xattr(made.number, prefix, b"v"),
            world.namespace.xattr(made.number, prefix),
            world.namespace.remove_xattr(made.number, prefix),
        ):
            with pytest.raises(NamespaceRefusal) as raised:
                await action
            assert raised.value.number == errno.EINVAL


async def test_an_absent_list_of_rights_can_be_removed(world: World, autojump_clock: MockClock) -> None:
    """As on a local disk: nothing changes, and nothing is wrong; an absent attribute of another kind is ENODATA."""
    made = await world.make()
    for name in (b"system.posix_acl_access", b"system.posix_acl_default"):
        await world.namespace.remove_xattr(made.number, name)
    assert await world.namespace.attributes(made.number) == made
    with pytest.raises(NamespaceRefusal) as raised:
        await world.namespace.remove_xattr(made.number, b"user.a")
    assert raised.value.number == errno.ENODATA


async def test_a_change_that_fails_leaves_what_was_known(world: World, autojump_clock: MockClock) -> None:
    """The daemon is away: the attributes are still those that it told."""
    made = await world.make()
    world.client.unreachable, world.client.is_away = Unreachable("away"), True
    with pytest.raises(Unreachable):
        await world.namespace.set_attributes(SetAttributes(made.number, mode=0o600))
    assert (await world.namespace.attributes(made.number)).mode == made.mode
