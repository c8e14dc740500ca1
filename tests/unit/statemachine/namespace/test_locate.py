"""From paths to segments, and from segments back to files and their paths."""

import errno
import tracemalloc
from collections import Counter

import pytest

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.statemachine.namespace.locate import (
    data_totals,
    holders,
    inline_references,
    paths,
    portions,
    references,
    resolve,
)
from dwd.statemachine.schema.commands import FileData, Link, Rename, StoreData, Unlink
from tests.unit.statemachine.volume import DIRECTORY, LINK, MIRROR, RS, Volume


def populate(volume: Volume) -> tuple[InodeNumber, InodeNumber]:
    r"""Create /a/b/\xff with symbolic links along the path, and return directory b and the file."""
    a = volume.make(b"a", DIRECTORY).number
    b = volume.make(b"b", DIRECTORY, a).number
    volume.make(b"here", LINK, a, b"b")
    volume.make(b"round", LINK, b, b"../here/./x")
    volume.make(b"x", DIRECTORY, b)
    volume.make(b"out", LINK, a, b"/etc")
    volume.make(b"loop", LINK, a, b"loop")
    return b, volume.make(b"\xff", parent=b).number


@pytest.mark.parametrize(
    "path", [b"/a/b/\xff", b"a/b/\xff", b"//a/./b//\xff/", b"/a/here/\xff", b"/a/b/x/../\xff", b"/../a/b/round/../\xff"]
)
def test_equivalent_paths_resolve_to_the_same_file(volume: Volume, path: bytes) -> None:
    """Names are bytes. Dots, repeated slashes and relative symbolic links have their POSIX meaning."""
    _, file = populate(volume)
    assert resolve(volume.state, path).number == file


def test_the_root_resolves_and_a_final_symlink_is_not_followed(volume: Volume) -> None:
    populate(volume)
    assert resolve(volume.state, b"/").number == resolve(volume.state, b"").number == ROOT
    assert resolve(volume.state, b"/a/out").is_symlink
    assert resolve(volume.state, b"/a/loop").is_symlink


@pytest.mark.parametrize(
    ("path", "refusal"),
    [
        (b"/none", errno.ENOENT),
        (b"/a/none/x", errno.ENOENT),
        (b"/a/b/\xff/x", errno.ENOTDIR),
        (b"/a/b/\xff/..", errno.ENOTDIR),
        (b"/a/out/passwd", errno.EXDEV),
        (b"/a/loop/x", errno.ELOOP),
    ],
)
def test_unresolvable_paths_fail_with_the_posix_errno(volume: Volume, path: bytes, refusal: int) -> None:
    """A symbolic link that leads out of the volume gives EXDEV."""
    populate(volume)
    with pytest.raises(NamespaceRefusal) as caught:
        resolve(volume.state, path)
    assert caught.value.number == refusal


def test_portions_list_a_files_bytes_by_segment(volume: Volume) -> None:
    """The pages add up to the file's allocation."""
    file = volume.make(b"file").number
    volume.write(file, 0, b"a" * 100)
    volume.store_whole(file, volume.segment(b"b" * 50, RS), 100)
    volume.write(file, 10, b"inline", inline=True)
    found, next_offset = portions(volume.state, file, 0, 100)
    first, second = volume.written
    by_segment = {0 if p.segment is None else p.segment.id: (p.bytes, p.extents) for p in found}
    assert by_segment == {first: (94, 2), 0: (6, 1), second: (50, 1)}
    assert next_offset is None
    total, pages = Counter[int](), 0
    offset: int | None = 0
    while offset is not None:
        found, offset = portions(volume.state, file, offset, 1)
        total.update({0 if p.segment is None else p.segment.id: p.bytes for p in found})
        pages += 1
    assert total == {first: 94, 0: 6, second: 50}
    assert pages == 5
    assert portions(volume.state, volume.make(b"empty").number, 0, 10) == ([], None)


def test_holders_list_the_live_bytes_of_each_file_in_a_segment(volume: Volume) -> None:
    """Overlapping ranges are counted once."""
    first, second, overwritten = (volume.make(name).number for name in (b"one", b"two", b"gone"))
    segment = volume.segment(b"0123456789" * 3)
    data = ((first, ((0, 5, 0), (3, 5, 5))), (second, ((0, 10, 10),)), (overwritten, ((0, 10, 20),)))
    volume.do(StoreData(segment, tuple(FileData(number, ranges) for number, ranges in data)))
    volume.write(second, 2, b"xx", inline=True)
    volume.write(overwritten, 0, bytes(10), inline=True)
    found = list(holders(volume.state, [segment.id, SegmentId(5)]))
    assert found == [(segment.id, first, 8), (segment.id, second, 8)]
    kept = volume.state.find_segment(segment.id)
    assert kept is not None
    assert kept.live == 16


def test_each_extent_is_found_once_from_its_segment_or_as_inline_data(volume: Volume) -> None:
    files = [volume.make(b"%d" % i).number for i in range(3)]
    shared, own = volume.segment(bytes(60), RS), volume.segment(bytes(100), MIRROR)
    volume.do(StoreData(shared, tuple(FileData(n, ((0, 20, 20 * i),)) for i, n in enumerate(files))))
    volume.store_whole(files[1], own, 50)
    volume.write(files[2], 0, bytes(20), inline=True)
    state = volume.state
    found = [*references(state, shared), *references(state, own), *inline_references(state)]
    assert [(files.index(number), extent.length) for number, extent, _ in found] == [
        (0, 20),
        (1, 20),
        (1, 100),
        (2, 20),
    ]
    assert [data_totals(state, most, lambda _: None) for most in (3, 4)] == [None, (3, 160)]


def test_each_named_inode_gets_a_path_that_resolves_to_it(volume: Volume) -> None:
    """Orphans and unknown inodes are omitted."""
    b, file = populate(volume)
    orphan, deep = volume.make(b"orphan").number, volume.make(b"deep", parent=b).number
    volume.do(Unlink(ROOT, b"orphan"))
    volume.do(Rename(b, b"deep", ROOT, b"deep"))
    found = paths(volume.state, [ROOT, b, file, orphan, deep, InodeNumber(99)])
    assert found == {ROOT: b"/", b: b"/a/b", file: b"/a/b/\xff", deep: b"/deep"}
    for number, path in found.items():
        assert resolve(volume.state, path).number == number
    assert paths(volume.state, []) == {}


def test_a_deep_path_takes_memory_linear_in_its_length(volume: Volume) -> None:
    """Any user with write access can create one, and a depth of 5,000 used to crash the daemon."""
    number = ROOT
    for _ in range(200):
        number = volume.make(b"n" * 255, DIRECTORY, number).number
    tracemalloc.start()
    path = paths(volume.state, [number])[number]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert len(path) == 200 * 256
    assert peak < 20 * len(path)


def test_a_hard_linked_file_is_located_by_either_name(volume: Volume) -> None:
    b, file = populate(volume)
    volume.do(Link(file, ROOT, b"second"))
    assert paths(volume.state, [file])[file] in {b"/a/b/\xff", b"/second"}
    volume.do(Unlink(b, b"\xff"))
    assert paths(volume.state, [file]) == {file: b"/second"}
