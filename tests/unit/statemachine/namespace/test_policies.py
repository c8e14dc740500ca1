"""File protection: set by a policy, inherited by new inodes, and kept or replaced on rename."""

import errno

import pytest

from dwd.model.cluster_version import UPLOAD_POLICIES
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.limits import CONVERSIONS_MAX
from dwd.model.protection import Protection
from dwd.model.upload_names import TEMPORARY_PREFIX
from dwd.statemachine.namespace import pending_conversions, policies
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import (
    DropConversion,
    Link,
    PutConversion,
    RaiseVersion,
    Reap,
    RemoveDirectory,
    Rename,
    SetAttributes,
    SetPolicy,
    SetProtection,
    Unlink,
)
from dwd.statemachine.schema.records import ConversionState, PolicyRecord
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.metadata_check import survey
from tests.unit.statemachine.volume import DIRECTORY, LINK, MIRROR, NONE, RS, Volume

RUNNING, PAUSED = ConversionState.RUNNING, ConversionState.PAUSED


def protection(volume: Volume, number: InodeNumber) -> Protection | None:
    """Return an inode's current protection."""
    return volume.inode(number).protection


def protected(volume: Volume, name: bytes, wanted: Protection | None) -> InodeNumber:
    """Create a directory with its own policy."""
    number = volume.make(name, DIRECTORY).number
    volume.do(SetPolicy(number, wanted))
    return number


def test_new_inodes_inherit_their_directorys_protection(volume: Volume) -> None:
    """Files and directories inherit it at any depth; inodes without data do not."""
    top = protected(volume, b"top", RS)
    below = volume.make(b"below", DIRECTORY, top).number
    assert protection(volume, volume.make(b"file", parent=below).number) == RS
    assert volume.make(b"link", LINK, below).protection is None
    assert volume.make(b"pipe", 0o010644, below).protection is None
    assert volume.make(b"file").protection is None


def test_a_policy_does_not_change_existing_children(volume: Volume) -> None:
    """It applies to its own inode and to later children. Existing ones need a conversion."""
    top = volume.make(b"top", DIRECTORY).number
    old = volume.make(b"old", parent=top).number
    done = volume.do(SetPolicy(top, MIRROR))
    assert done.inodes == (volume.inode(top),)
    assert protection(volume, old) is None
    assert protection(volume, volume.make(b"new", parent=top).number) == MIRROR


def test_a_policy_remembers_the_previous_policy(volume: Volume) -> None:
    """Revert restores the policy set on that inode, not an inherited one. Setting the same policy is a no-op."""
    number = volume.make(b"sub", DIRECTORY, protected(volume, b"top", RS)).number
    for wanted, previous in ((MIRROR, None), (NONE, MIRROR), (NONE, MIRROR)):
        volume.do(SetPolicy(number, wanted))
        record = volume.state.policy(number)
        assert record is not None
        assert (record.protection, record.previous) == (wanted, previous)
    assert [(n, r.protection) for n, r in volume.state.policies()] == [
        (volume.inode(number).parent, RS),
        (number, NONE),
    ]


def test_removing_a_policy_restores_the_inherited_protection(volume: Volume) -> None:
    """A directory takes its parent's and the root the volume's. A file keeps its own until SetProtection."""
    top = protected(volume, b"top", RS)
    sub, file = volume.make(b"sub", DIRECTORY, top).number, volume.make(b"file", parent=top).number
    for number, after in ((sub, RS), (file, MIRROR), (ROOT, None)):
        volume.do(SetPolicy(number, MIRROR))
        volume.do(SetPolicy(number, None))
        assert not policies.has_own(volume.state, volume.inode(number))
        assert protection(volume, number) == after
    volume.do(SetProtection(file, RS))
    assert protection(volume, file) == RS


def test_set_protection_skips_changed_inodes_and_those_with_a_policy(volume: Volume) -> None:
    """It changes no timestamp, and is a no-op if the inode has changed since it was planned."""
    file = volume.make(b"file")
    volume.do(SetProtection(file.number, RS, file.changed))
    current = volume.inode(file.number)
    assert (current.protection, current.ctime, current.changed) == (RS, file.ctime, LogIndex(len(volume.log)))
    volume.do(SetProtection(file.number, MIRROR, file.changed))
    assert protection(volume, file.number) == RS
    before = volume.rows()
    volume.do(SetProtection(file.number, RS))
    assert volume.rows() == before
    volume.do(SetPolicy(file.number, RS))
    volume.do(SetProtection(file.number, MIRROR))
    assert protection(volume, file.number) == RS


@pytest.mark.parametrize("make", [SetProtection, SetPolicy])
def test_invalid_protection_targets_and_layouts_are_refused(
    volume: Volume, make: type[SetProtection] | type[SetPolicy]
) -> None:
    """Only linked files and directories can have one, and the shard counts must be valid."""
    file, link = volume.make(b"file").number, volume.make(b"link", LINK).number
    assert volume.refused(make(InodeNumber(99), RS)) == errno.ENOENT
    assert volume.refused(make(link, RS)) == errno.EINVAL
    for bad in (Protection(0, 1), Protection(1, -1), Protection(20, 20)):
        assert volume.refused(make(file, bad)) == errno.EINVAL
    volume.do(Unlink(ROOT, b"file"))
    assert volume.refused(make(file, RS)) == errno.ENOENT


def test_a_hard_link_does_not_change_a_files_protection(volume: Volume) -> None:
    file, top = volume.make(b"file").number, protected(volume, b"top", RS)
    volume.do(Link(file, top, b"again"))
    assert protection(volume, file) is None


def test_a_moved_file_takes_its_new_directorys_protection(volume: Volume) -> None:
    """It keeps its own if it has a policy or stays in the same directory."""
    top = protected(volume, b"top", RS)
    plain, own, stays = (volume.make(name) for name in (b"plain", b"own", b"stays"))
    volume.do(SetPolicy(own.number, MIRROR))
    volume.do(SetProtection(stays.number, MIRROR))
    volume.do(Rename(ROOT, b"plain", top, b"plain"))
    volume.do(Rename(ROOT, b"own", top, b"own"))
    volume.do(Rename(ROOT, b"stays", ROOT, b"stayed"))
    assert [protection(volume, inode.number) for inode in (plain, own, stays)] == [RS, MIRROR, MIRROR]
    volume.do(Rename(top, b"plain", ROOT, b"plain"))
    assert protection(volume, plain.number) is None


def test_a_moved_directory_keeps_its_protection(volume: Volume) -> None:
    """So does its subtree, because a rename does not walk it. A symbolic link has no protection to change."""
    top, moved = protected(volume, b"top", RS), volume.make(b"moved", DIRECTORY).number
    link = volume.make(b"link", LINK).number
    volume.do(Rename(ROOT, b"moved", top, b"moved"))
    volume.do(Rename(ROOT, b"link", top, b"link"))
    assert protection(volume, moved) is None
    assert protection(volume, link) is None


def test_exchanged_files_take_the_other_directorys_protection(volume: Volume) -> None:
    """An exchange within one directory changes nothing."""
    first, second = protected(volume, b"one", RS), protected(volume, b"two", MIRROR)
    left, right = volume.make(b"f", parent=first).number, volume.make(b"f", parent=second).number
    volume.do(Rename(first, b"f", second, b"f", exchange=True))
    assert (protection(volume, left), protection(volume, right)) == (MIRROR, RS)
    other = volume.make(b"g", parent=second).number
    volume.do(SetProtection(other, NONE))
    volume.do(Rename(second, b"f", second, b"g", exchange=True))
    assert (protection(volume, left), protection(volume, other)) == (MIRROR, NONE)


def test_policy_and_conversion_are_removed_with_the_last_link(volume: Volume) -> None:
    """Unlink, rmdir and replacement all remove them. A file that is still open keeps its protection."""
    files = [volume.make(name).number for name in (b"gone", b"replaced", b"two", b"new")]
    gone, replaced, linked, _ = files
    directory = volume.make(b"directory", DIRECTORY).number
    volume.do(Link(linked, ROOT, b"names"))
    for number in (gone, replaced, linked, directory):
        volume.do(SetPolicy(number, RS))
        volume.do(PutConversion(number, RS, None, RUNNING))
    volume.do(Unlink(ROOT, b"gone"))
    volume.do(Unlink(ROOT, b"two"))
    volume.do(Rename(ROOT, b"new", ROOT, b"replaced"))
    volume.do(RemoveDirectory(ROOT, b"directory"))
    assert [number for number, _ in volume.state.policies()] == [linked]
    assert [record.number for record in volume.state.conversions()] == [linked]
    assert protection(volume, gone) == RS
    volume.do(Reap((gone, replaced, directory)))
    assert not [
        key for key in volume.rows() if keys.number_of(key) in {gone, replaced, directory} and key[:1] in b"PJI"
    ]


def test_write_truncate_and_chmod_keep_the_protection(volume: Volume) -> None:
    file = volume.make(b"file").number
    volume.do(SetProtection(file, RS))
    volume.write(file, 0, b"bytes")
    volume.do(SetAttributes(file, mode=0o600, size=2))
    assert protection(volume, file) == RS


def test_conversions_are_updated_dropped_and_survive_a_restart(volume: Volume) -> None:
    """An update keeps the start time, and dropping a missing conversion is a no-op."""
    first, second = volume.make(b"one", DIRECTORY).number, volume.make(b"two").number
    volume.do(PutConversion(first, RS, MIRROR, RUNNING))
    started = volume.now
    volume.do(PutConversion(second, None, RS, RUNNING))
    volume.do(PutConversion(first, RS, MIRROR, PAUSED))
    again = State(volume.store)
    for state in (volume.state, again):
        found = state.conversion(first)
        assert found is not None
        assert (found.protection, found.previous, found.state, found.started) == (RS, MIRROR, PAUSED, started)
        assert [record.number for record in state.conversions()] == [first, second]
        assert state.conversion(ROOT) is None
    volume.do(DropConversion(first))
    before = volume.rows()
    volume.do(DropConversion(first))
    assert volume.rows() == before
    assert [record.number for record in volume.state.conversions()] == [second]
    assert volume.refused(PutConversion(InodeNumber(99), RS, None, RUNNING)) == errno.ENOENT
    assert volume.refused(PutConversion(first, Protection(0, 0), None, RUNNING)) == errno.EINVAL


def test_conversions_are_bounded(volume: Volume) -> None:
    """A new one beyond the limit is refused, but existing ones can still be updated."""
    numbers = [volume.make(b"%d" % i).number for i in range(CONVERSIONS_MAX + 1)]
    for number in numbers[:-1]:
        volume.do(PutConversion(number, RS, None, RUNNING))
    assert volume.refused(PutConversion(numbers[-1], RS, None, RUNNING)) == errno.EOVERFLOW
    volume.do(PutConversion(numbers[0], RS, None, PAUSED))


def test_effective_protection_falls_back_to_the_volume_default(volume: Volume) -> None:
    """The default also applies to a missing inode."""
    file = volume.make(b"file").number
    assert policies.effective(volume.state, file, MIRROR) == MIRROR
    volume.do(SetProtection(file, RS))
    assert policies.effective(volume.state, file, MIRROR) == RS
    assert policies.effective(volume.state, InodeNumber(99), MIRROR) == MIRROR


def test_strongest_prefers_more_parity_and_then_fewer_shards() -> None:
    """An empty list gives the default."""
    assert policies.strongest([NONE, RS, MIRROR, Protection(1, 2)], NONE) == Protection(1, 2)
    assert policies.strongest([Protection(10, 2), RS], NONE) == RS
    assert policies.strongest([], MIRROR) == MIRROR


def test_a_stale_update_of_a_conversion_is_refused(volume: Volume) -> None:
    """It cannot end or pause a conversion that an operator has changed, nor restart one that has ended."""
    file = volume.make(b"file").number
    volume.do(PutConversion(file, RS, None, RUNNING))
    seen = volume.state.conversion(file)
    assert seen is not None
    volume.do(PutConversion(file, MIRROR, RS, RUNNING))
    assert volume.refused(DropConversion(file, seen.changed)) == errno.ESTALE
    assert volume.refused(PutConversion(file, RS, None, PAUSED, seen.changed)) == errno.ESTALE
    current = volume.state.conversion(file)
    assert current is not None
    assert current.protection == MIRROR
    volume.do(DropConversion(file, current.changed))
    volume.do(DropConversion(file, current.changed))
    assert volume.refused(PutConversion(file, MIRROR, RS, PAUSED, current.changed)) == errno.ESTALE


def test_only_a_move_that_changes_protection_queues_a_conversion(volume: Volume) -> None:
    """A drop that is based on an earlier move does not remove the row of a later one."""
    top, plain = protected(volume, b"top", RS), volume.make(b"plain", DIRECTORY).number
    file = volume.make(b"file").number
    volume.do(Rename(ROOT, b"file", plain, b"file"))
    assert pending_conversions.waiting(volume.state, ROOT, 9) == []
    volume.do(Rename(plain, b"file", top, b"file"))
    (first,) = pending_conversions.waiting(volume.state, ROOT, 9)
    volume.do(Rename(top, b"file", ROOT, b"file"))
    volume.do(DropConversion(file, first.changed))
    (second,) = pending_conversions.waiting(volume.state, ROOT, 9)
    assert (first.parent, second.parent) == (top, ROOT)
    volume.do(DropConversion(file, second.changed))
    assert pending_conversions.waiting(volume.state, ROOT, 9) == []


def test_a_removed_policys_row_is_deleted_with_its_directory(volume: Volume) -> None:
    """Until then, the row does not act as a policy."""
    top = protected(volume, b"top", RS)
    volume.do(SetPolicy(top, None))
    assert volume.state.policy(top) == PolicyRecord(volume.state.index, None, RS)
    volume.do(SetProtection(top, MIRROR))
    assert protection(volume, top) == MIRROR
    assert survey(volume.state, lambda _: None).defects == []
    volume.do(SetProtection(top, None))
    volume.do(RemoveDirectory(ROOT, b"top"))
    assert list(volume.state.policies()) == []


@pytest.mark.parametrize("version", [UPLOAD_POLICIES - 1, UPLOAD_POLICIES])
@pytest.mark.parametrize("name", [b"ordinary", TEMPORARY_PREFIX + b"0" * 32])
def test_only_an_upload_takes_over_the_policy_of_a_replaced_file(volume: Volume, version: int, name: bytes) -> None:
    """This is the form that an upload has without unnamed files, as in an active-active realm."""
    volume.do(RaiseVersion(version))
    volume.do(SetPolicy(volume.make(b"file").number, MIRROR))
    number = volume.make(name).number
    volume.do(Rename(ROOT, name, ROOT, b"file", replace=True))
    is_kept = version == UPLOAD_POLICIES and name != b"ordinary"
    assert protection(volume, number) == (MIRROR if is_kept else None)
    assert policies.has_own(volume.state, volume.inode(number)) == is_kept
    assert (pending_conversions.find(volume.state, number) is not None) == is_kept
