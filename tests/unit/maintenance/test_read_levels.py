"""Read levels of trees: all below, what is made meanwhile too, and in bounded commands."""

from typing import cast

import pytest

from dwd.maintenance.read_levels import ReadLevelOperations
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import ReadLevel
from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import READ_LEVELS_AT_ONCE_MAX
from dwd.statemachine.namespace.read_levels import effective
from dwd.statemachine.schema.commands import SetReadLevel
from dwd.wire.admin.cluster import ReadLevelReport
from dwd.wire.admin.protocol import Progress
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import DIRECTORY, Volume


def leveling(volume: Volume) -> ReadLevelOperations:
    """Over a volume in memory."""
    return ReadLevelOperations(cast("Metadata", DirectMetadata(volume)))


async def said(volume: Volume, path: str, level: str = "") -> tuple[str, bool, int]:
    """What the report says."""
    report: ReadLevelReport = await leveling(volume).set(path, level, lambda _: None)
    assert report.path == path
    return report.level, report.inherited, report.changed


@pytest.fixture
def tree() -> Volume:
    """/top/inner/deep with a file in each, and a file beside."""
    volume, parent = Volume(), ROOT
    for name in (b"top", b"inner", b"deep"):
        parent = volume.make(name, DIRECTORY, parent).number
        volume.make(b"file", parent=parent)
    volume.make(b"beside")
    return volume


def levels(volume: Volume) -> set[ReadLevel]:
    """Of all below /top: the inodes 2 to 7."""
    return {effective(volume.state, InodeNumber(number)) for number in range(2, 8)}


async def test_tree(tree: Volume) -> None:
    """All of it, and nothing beside it; set again it changes nothing; taken away it is the volume's."""
    assert await said(tree, "/top") == ("strong", True, 0)
    assert await said(tree, "/top", "local") == ("local", False, 6)
    assert levels(tree) == {ReadLevel.LOCAL}
    assert effective(tree.state, InodeNumber(8)) is ReadLevel.STRONG
    assert await said(tree, "/top", "local") == ("local", False, 0)
    assert await said(tree, "/top/inner/file", "quorum") == ("quorum", False, 1)
    assert await said(tree, "/top", "default") == ("strong", True, 6)


async def test_volume(tree: Volume) -> None:
    """What has a level of its own keeps it."""
    await said(tree, "/top/inner", "eventual")
    assert await said(tree, "/", "quorum") == ("quorum", True, 0)
    assert await said(tree, "/top") == ("quorum", True, 0)
    assert await said(tree, "/top/inner") == ("eventual", False, 0)
    with pytest.raises(Refusal, match="no default"):
        await said(tree, "/", "default")


async def test_what_is_made_meanwhile(tree: Volume) -> None:
    """A directory is done before it is looked into: whatever appears in it has its level, whenever."""
    made: list[InodeNumber] = []

    def show(_: Progress) -> None:
        parent = InodeNumber(2 + 2 * len(made))
        if len(made) < 3:
            made.append(tree.make(b"new", parent=parent).number)

    await leveling(tree).set("/top", "eventual", show)
    assert len(made) == 3
    assert {effective(tree.state, number) for number in made} == {ReadLevel.EVENTUAL}


async def test_what_goes_meanwhile(tree: Volume) -> None:
    """It is passed over."""
    walk = leveling(tree)._batches(tree.state.inode(InodeNumber(2)))
    assert next(walk) == (2,)
    tree.store.delete(b"I" + (4).to_bytes(8, "big"))
    tree.store.delete(next(key for key, _ in tree.store.range(b"D", b"E") if key.endswith(b"inner")))
    assert list(walk) == [(3,)]


async def test_commands_are_bounded() -> None:
    """A large directory takes several."""
    volume = Volume()
    count = READ_LEVELS_AT_ONCE_MAX * 2 + 1
    for number in range(count):
        volume.make(b"%d" % number)
    await said(volume, "/0", "local")
    top = volume.make(b"top", DIRECTORY).number
    for number in range(count):
        volume.make(b"%d" % number, parent=top)
    assert await said(volume, "/top", "local") == ("local", False, count + 1)
    asked = [command.operation for command in volume.log if isinstance(command.operation, SetReadLevel)]
    assert max(len(one.numbers) for one in asked) == READ_LEVELS_AT_ONCE_MAX


async def test_no_such_path(tree: Volume) -> None:
    """Nothing is changed."""
    with pytest.raises(NamespaceRefusal):
        await said(tree, "/none", "local")
    with pytest.raises(Refusal, match="beginning with /"):
        await said(tree, "top", "local")
