"""Read levels: the volume's, or what a directory hands down to what is made in it."""

import errno

from dwd.model.cluster import ReadLevel
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import READ_LEVELS_AT_ONCE_MAX
from dwd.statemachine.namespace.read_levels import effective
from dwd.statemachine.schema.commands import Rename, SetReadLevel, SetVolumeReadLevel
from tests.unit.statemachine.volume import DIRECTORY, FILE, LINK, Volume

GONE = InodeNumber(99)


def test_volume_level(volume: Volume) -> None:
    """Strong until it is said otherwise, and kept."""
    assert effective(volume.state, ROOT) is ReadLevel.STRONG
    volume.do(SetVolumeReadLevel(ReadLevel.LOCAL))
    assert effective(volume.state, ROOT) is effective(volume.state, GONE) is ReadLevel.LOCAL
    assert volume.state.volume.changed == len(volume.log)


def test_directory_hands_its_level_down(volume: Volume) -> None:
    """What is made below a directory has its level; what stands beside it has the volume's."""
    beside = volume.make(b"beside").number
    top = volume.make(b"top", DIRECTORY).number
    volume.do(SetReadLevel((top,), ReadLevel.EVENTUAL))
    inner = volume.make(b"inner", DIRECTORY, top).number
    made = [volume.make(name, mode, inner).number for name, mode in ((b"f", FILE), (b"l", LINK))]
    assert {effective(volume.state, each) for each in (top, inner, *made)} == {ReadLevel.EVENTUAL}
    assert effective(volume.state, beside) is ReadLevel.STRONG


def test_moving(volume: Volume) -> None:
    """A file that moves has the level of where it is; a directory takes its own along."""
    top = volume.make(b"top", DIRECTORY).number
    volume.do(SetReadLevel((top,), ReadLevel.LOCAL))
    file, inner = volume.make(b"file", parent=top).number, volume.make(b"inner", DIRECTORY, top).number
    volume.do(Rename(top, b"file", top, b"renamed"))
    assert effective(volume.state, file) is ReadLevel.LOCAL
    volume.do(Rename(top, b"renamed", ROOT, b"file"))
    volume.do(Rename(top, b"inner", ROOT, b"inner"))
    assert (effective(volume.state, file), effective(volume.state, inner)) == (ReadLevel.STRONG, ReadLevel.LOCAL)


def test_no_time_changes(volume: Volume) -> None:
    """It is the operator's business; what is gone, or is so already, is passed over, and counted."""
    file = volume.make(b"file")
    assert volume.do(SetReadLevel((file.number, GONE), ReadLevel.QUORUM)).value == 1
    assert volume.do(SetReadLevel((file.number,), ReadLevel.QUORUM)).value == 0
    assert volume.inode(file.number).ctime == file.ctime
    assert volume.do(SetReadLevel((file.number,), None)).value == 1
    assert effective(volume.state, file.number) is ReadLevel.STRONG


def test_too_many(volume: Volume) -> None:
    """One command takes bounded time."""
    assert volume.refused(SetReadLevel((GONE,) * (READ_LEVELS_AT_ONCE_MAX + 1), None)) == errno.EINVAL
