"""The commands for fallocate, clones and unnamed files."""

import errno
import random
import stat
import struct
from collections import Counter
from collections.abc import Generator
from itertools import count
from typing import TypeVar

import pytest

from dwd.model.cluster_version import SHARED_FILES
from dwd.model.ids import ROOT, InodeNumber, LeaseId, SegmentId, SessionId
from dwd.model.limits import EXTENTS_EDITED_MAX, FILE_BYTES_MAX
from dwd.statemachine.namespace import acl, clones, file_operations, leases
from dwd.statemachine.namespace.allocation import find_data
from dwd.statemachine.namespace.locate import holders
from dwd.statemachine.schema import keys, shared_rows
from dwd.statemachine.schema.commands import (
    CloseSession,
    FileData,
    Link,
    OpenSession,
    Operation,
    RaiseVersion,
    Reap,
    RecallLeases,
    Relocate,
    RevokeLeases,
    SetAttributes,
    SetPolicy,
    SetXattr,
    StoreData,
    TakeLease,
    Unlink,
)
from dwd.statemachine.schema.file_commands import Allocate, CloneRange, MakeUnnamed, ReleaseUnnamed
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan, planning_compaction
from dwd.storage.maintenance.core.conversion_plan import plan_upgrade
from tests.harness.sizes import sampled
from tests.unit.statemachine.volume import DIRECTORY, FILE, MIRROR, NONE, Volume

_A, _B = SessionId(b"a" * 16), SessionId(b"b" * 16)
_REQUESTS = count(1)
_Result = TypeVar("_Result")


@pytest.fixture
def volume() -> Volume:
    """A volume at the version of these commands, with two sessions."""
    made = Volume()
    made.do(RaiseVersion(SHARED_FILES))
    made.do(OpenSession(_A, "a"))
    made.do(OpenSession(_B, "b"))
    return made


def _request(volume: Volume, session: SessionId, operation: Operation) -> Outcome:
    return volume.outcome(operation, session, next(_REQUESTS))


def _done(volume: Volume, session: SessionId, operation: Operation) -> Done:
    outcome = _request(volume, session, operation)
    assert isinstance(outcome, Done), outcome
    return outcome


def _file(volume: Volume, name: bytes, content: bytes = b"") -> InodeNumber:
    number = volume.make(name).number
    if content:
        volume.write(number, 0, content)
    return number


def _clone(target: InodeNumber, source: InodeNumber, length: int, offset: int = 0, origin: int = 0) -> CloneRange:
    return CloneRange(target, offset, length, source, origin, default=NONE)


def _unnamed(volume: Volume, parent: InodeNumber = ROOT, masked: int = 0) -> InodeNumber:
    return _done(volume, _A, MakeUnnamed(parent, volume.next_number, FILE, 1, 1, masked)).inodes[0].number


def _result(planning: Generator[None, None, _Result]) -> _Result:
    try:
        while True:
            next(planning)
    except StopIteration as end:
        result: _Result = end.value
        return result


def _rewrite(volume: Volume, plan: CompactionPlan) -> None:
    payload, moves = b"", []
    for move in plan.moves:
        moves.append(move.relocation(len(payload)))
        payload += volume.read(move.number, move.offset, move.extent.length)
    assert volume.do(Relocate(volume.segment(payload), tuple(moves))).value == len(moves)


def _compact(volume: Volume) -> None:
    """Check that one round of compaction frees at least twice what it writes and leaves nothing to do."""
    before = sum(segment.length for segment in volume.state.segments(b"S"))
    plan, _ = _result(planning_compaction(volume.state, SegmentId(0), NONE))
    if plan.moves:
        _rewrite(volume, plan)
    assert sum(segment.length for segment in volume.state.segments(b"S")) <= before - plan.bytes
    assert not _result(planning_compaction(volume.state, SegmentId(0), NONE))[0].moves


class _Model:
    """Files as byte arrays. Written bytes are never zero, so a zero is a hole."""

    def __init__(self, volume: Volume, seed: int) -> None:
        self.volume = volume
        self.rng = random.Random(seed)
        self.files = {_file(volume, name): bytearray() for name in (b"a", b"b", b"c")}

    def _put(self, number: InodeNumber, offset: int, data: bytes) -> None:
        content = self.files[number]
        if data:
            content.extend(bytes(max(0, offset - len(content))))
            content[offset : offset + len(data)] = data

    def write(self, number: InodeNumber, offset: int, length: int) -> None:
        data = self.rng.randbytes(length).replace(b"\0", b"\1")
        self.volume.write(number, offset, data, inline=self.rng.random() < 0.2)
        self._put(number, offset, data)

    def allocate(self, number: InodeNumber, offset: int, length: int) -> None:
        punch, extend, content = self.rng.random() < 0.7, self.rng.random() < 0.5, self.files[number]
        assert self.volume.do(Allocate(number, offset, length, punch, extend)).value == length
        if extend:
            content.extend(bytes(max(0, offset + length - len(content))))
        if punch:
            self._put(number, offset, bytes(len(content[offset : offset + length])))

    def clone(self, number: InodeNumber, offset: int, length: int) -> None:
        source, origin = self.rng.choice(list(self.files)), self.rng.choice([offset, self.rng.randrange(200)])
        data, operation = (
            bytes(self.files[source][origin : origin + length]),
            _clone(number, source, length, offset, origin),
        )
        if source == number and abs(offset - origin) < len(data):
            assert self.volume.refused(operation) == errno.EINVAL
        else:
            assert self.volume.do(operation).value == len(data)
            self._put(number, offset, data)

    def rewrite(self, *_: int) -> None:
        segments = list(self.volume.state.segments(b"S"))
        if segments:
            _rewrite(self.volume, plan_upgrade(self.volume.state, self.rng.choice(segments)))
        _compact(self.volume)

    def check(self) -> None:
        state = self.volume.state
        self.volume.check()
        for number, content in self.files.items():
            assert self.volume.read(number) == content
            offset = self.rng.randrange(len(content) + 1)
            start = len(content) - len(content[offset:].lstrip(b"\0"))
            assert find_data(state, state.inode(number), offset) == (start, (content + b"\0").index(0, start), True)
        segments = list(state.segments(b"S"))
        listed: Counter[SegmentId] = Counter()
        for segment, _, size in holders(state, [segment.id for segment in segments]):
            listed[segment] += size
        assert listed == {segment.id: segment.live for segment in segments}
        stored = sum(min(segment.live, segment.length) for segment in segments)
        assert shared_rows.used_bytes(state) == stored + state.volume.inline_bytes


@pytest.mark.parametrize("seed", sampled(range(12), 3))
def test_random_file_operations_match_a_model(volume: Volume, seed: int) -> None:
    """Contents, holes, counters and segment contents agree with the model, and deleting the files frees everything."""
    model = _Model(volume, seed)
    rng = model.rng
    for step in rng.choices([model.write, model.allocate, model.clone, model.rewrite], [4, 2, 8, 1], k=150):
        step(rng.choice(list(model.files)), rng.randrange(200), rng.randrange(1, 120))
        model.check()
    for name in (b"a", b"b", b"c"):
        volume.do(Reap(volume.do(Unlink(ROOT, name)).orphans))
    assert not [key for key in volume.rows() if key[:1] in b"ESTu"]


@pytest.mark.parametrize("has_regions", [False, True], ids=["version 1", "regions"])
def test_file_operations_are_refused_on_unsupported_volumes(*, has_regions: bool) -> None:
    volume = Volume()
    number = _file(volume, b"f", b"data")
    if has_regions:
        volume.do(RaiseVersion(SHARED_FILES))
        volume.do(CreateRegionGroup(bytes(16), "first"))
    for operation in (
        Allocate(number, 0, 1, punch=True, extend=False),
        _clone(number, number, 1, offset=2),
        MakeUnnamed(ROOT, volume.next_number, FILE, 0, 0),
    ):
        assert volume.refused(operation) == errno.EOPNOTSUPP


def test_file_operations_check_sizes_types_and_protection(volume: Volume) -> None:
    source, target = _file(volume, b"source", b"data"), _file(volume, b"target")
    assert volume.refused(Allocate(source, FILE_BYTES_MAX, 1, punch=False, extend=True)) == errno.EFBIG
    assert volume.refused(Allocate(ROOT, 0, 1, punch=False, extend=True)) == errno.EISDIR
    assert volume.refused(_clone(target, source, 4, offset=FILE_BYTES_MAX - 3)) == errno.EFBIG
    volume.do(SetPolicy(target, MIRROR))
    assert volume.refused(_clone(target, source, 4)) == errno.EOPNOTSUPP
    volume.do(SetPolicy(source, MIRROR))
    assert volume.refused(_clone(target, source, 4)) == errno.EOPNOTSUPP, "the data has not been converted"


def test_work_per_command_is_bounded(volume: Volume) -> None:
    """A fragmented range is searched, cloned, overwritten and punched in parts."""
    size = 3 * EXTENTS_EDITED_MAX
    source, target, dense = _file(volume, b"source"), _file(volume, b"target"), _file(volume, b"dense", b"y" * size)
    volume.do(StoreData(volume.segment(b"x" * size), (FileData(source, tuple((at, 1, at) for at in range(size))),)))
    assert not find_data(volume.state, volume.inode(source), 0)[2]
    for operation in (
        _clone(target, source, size),
        _clone(source, dense, size),
        Allocate(source, EXTENTS_EDITED_MAX, size, punch=True, extend=False),
    ):
        assert volume.do(operation).value == EXTENTS_EDITED_MAX
    assert volume.read(source) == b"y" * EXTENTS_EDITED_MAX + bytes(EXTENTS_EDITED_MAX) + b"x" * EXTENTS_EDITED_MAX
    volume.check()


def test_segment_contents_are_bounded(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleted clones are pruned from the row, and a full row makes the caller copy."""
    monkeypatch.setattr(clones, "CONTENTS_RANGES_MAX", 20)
    source = _file(volume, b"source", b"data")
    for _ in range(100):
        volume.do(_clone(_file(volume, b"clone"), source, 4))
        volume.do(Reap(volume.do(Unlink(ROOT, b"clone")).orphans))
    for number in range(19):
        volume.do(_clone(_file(volume, b"%d" % number), source, 4))
    assert volume.refused(_clone(_file(volume, b"last"), source, 4)) == errno.EOPNOTSUPP
    assert shared_rows.used_bytes(volume.state) == 4


@pytest.mark.parametrize("privileged", [False, True])
@pytest.mark.parametrize("is_clone", [False, True])
def test_allocate_and_clone_update_times_and_drop_privileges(
    volume: Volume, *, is_clone: bool, privileged: bool
) -> None:
    """Capabilities are always removed, and setuid and setgid unless the caller is privileged."""
    source, target = _file(volume, b"source", b"data"), _file(volume, b"target")
    volume.do(SetAttributes(target, mode=0o6755))
    volume.do(SetXattr(target, b"security.capability", b"x"))
    extend = Allocate(target, 0, 4, punch=False, extend=True, privileged=privileged)
    (inode,) = volume.do(CloneRange(target, 0, 4, source, 0, privileged, NONE) if is_clone else extend).inodes
    assert (inode.mtime, inode.ctime, inode.xattr_bytes) == (volume.now, volume.now, 0)
    assert stat.S_IMODE(inode.mode) == (0o6755 if privileged else 0o755)
    assert volume.state.find_xattr(target, b"security.capability") is None


@pytest.mark.parametrize("is_clone", [False, True])
def test_late_writes_are_fenced(volume: Volume, *, is_clone: bool) -> None:
    """The change waits for a lease. After revocation, the holder may write to the source but not to the target."""
    source, target = _file(volume, b"source", b"data"), _file(volume, b"target", b"data")
    lease = LeaseId(_done(volume, _A, TakeLease((source, target), writes=True)).value)
    operation = _clone(target, source, 4) if is_clone else Allocate(target, 0, 4, punch=True, extend=False)
    assert _request(volume, _B, operation) == leases.LEASED
    volume.do(RecallLeases((lease,)))
    volume.do(RevokeLeases((lease,)))
    _done(volume, _B, operation)
    assert _request(volume, _A, StoreData(None, (FileData(target, (), ((0, b"late"),)),))) == leases.FENCED
    _done(volume, _A, StoreData(None, (FileData(source, (), ((0, b"late"),)),)))


def test_only_its_session_links_an_unnamed_file(volume: Volume) -> None:
    """It is not an orphan, so neither Reap nor a late release deletes it."""
    root, number = volume.inode(ROOT), _unnamed(volume)
    assert volume.inode(ROOT) == root
    volume.do(Reap((number,)))
    assert _done(volume, _B, ReleaseUnnamed(number)) == Done()
    assert _request(volume, _B, Link(number, ROOT, b"f")) == Refused(errno.ENOENT)
    volume.check()
    assert _done(volume, _A, Link(number, ROOT, b"f")).inodes[0].links == 1
    assert _done(volume, _A, ReleaseUnnamed(number)) == Done()
    volume.check()
    volume.do(Unlink(ROOT, b"f"))
    assert _request(volume, _A, Link(number, ROOT, b"f")) == Refused(errno.ENOENT)


@pytest.mark.parametrize("cause", ["release", "close", "regions"])
def test_an_unnamed_file_becomes_an_orphan(volume: Volume, cause: str) -> None:
    """It is then reaped like any other."""
    number = _unnamed(volume)
    if cause == "release":
        done = _done(volume, _A, ReleaseUnnamed(number))
    else:
        assert volume.do(CloseSession(_B)) == Done()
        done = volume.do(CloseSession(_A) if cause == "close" else CreateRegionGroup(bytes(16), "first"))
    assert done.orphans == (number,)
    volume.check()
    volume.do(Reap(done.orphans))
    assert volume.state.find_inode(number) is None
    assert not [key for key in volume.rows() if key.startswith(b"t")]


def test_an_unnamed_file_inherits_from_its_directory(volume: Volume) -> None:
    """The default ACL replaces the umask, and the group and protection are the directory's."""
    parent = volume.make(b"d", DIRECTORY | stat.S_ISGID).number
    entries = b"".join(struct.pack("<HHI", tag, 7, 0xFFFFFFFF) for tag in (0x01, 0x04, 0x20))
    volume.do(SetXattr(parent, acl.DEFAULT, struct.pack("<I", 2) + entries))
    volume.do(SetPolicy(parent, MIRROR))
    inode = volume.inode(_unnamed(volume, parent, masked=0o022))
    assert (stat.S_IMODE(inode.mode), inode.gid, inode.protection, inode.links) == (0o666, 1000, MIRROR, 0)


def test_unnamed_files_are_limited(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the limit, programs fall back to named files."""
    monkeypatch.setattr(file_operations, "UNNAMED_FILES_MAX", 1)
    _unnamed(volume)
    assert _request(volume, _B, MakeUnnamed(ROOT, volume.next_number, FILE, 0, 0)) == Refused(errno.EOPNOTSUPP)


def test_fsck_checks_the_unnamed_and_shared_tables(volume: Volume) -> None:
    """A lost row of table t or u is reported."""
    source, number = _file(volume, b"source", b"data"), _unnamed(volume)
    volume.do(_clone(number, source, 4))
    volume.store.delete(keys.unnamed(_A, number))
    volume.store.delete(keys.SHARED_TOTAL)
    assert {defect.code for defect in volume.survey().defects} == {
        "wrong-orphan",
        "wrong-inode-total",
        "wrong-stored-total",
    }
