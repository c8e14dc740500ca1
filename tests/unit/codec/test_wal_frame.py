"""WAL files: telling records, a torn tail and damage apart."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.codec.wal_frame import (
    PAGE_BYTES,
    RECORD_HEADER_BYTES,
    FileHeader,
    Tail,
    decode_file_header,
    encode_file_header,
    encode_record,
    framed_length,
    scan,
)
from dwd.model.errors import CorruptWal, FormatTooNew, VolumeMismatch
from dwd.model.ids import VolumeId
from dwd.model.units import round_up
from tests.harness.sizes import sampled, size

VOLUME = VolumeId(bytes(range(16)))
GOLDEN = Path(__file__).parents[2] / "golden" / "wal_file_v1.bin"
NUMBER = 3
FIRST = 41


def build(groups: list[list[bytes]], slack: int = PAGE_BYTES) -> tuple[bytes, list[tuple[int, int]]]:
    """Return a file with a sync after each group, and the byte range of each record."""
    data = bytearray(encode_file_header(FileHeader(VOLUME, NUMBER, FIRST)))
    ranges, sequence, durable = [], FIRST, FIRST - 1
    for group in groups:
        data.extend(bytes(round_up(len(data), PAGE_BYTES) - len(data)))
        for payload in group:
            ranges.append((len(data), len(data) + framed_length(len(payload))))
            data += encode_record(payload, sequence, durable, NUMBER, len(data))
            sequence += 1
        durable = sequence - 1
    return bytes(data) + bytes(slack), ranges


def payloads(data: bytes) -> list[bytes]:
    """Return the payloads that a scan finds."""
    return [data[offset : offset + length] for offset, length in scan(data, FIRST, NUMBER).spans]


def flipped(data: bytes, at: int) -> bytes:
    """Return the data with two bits of one byte flipped."""
    return data[:at] + bytes([data[at] ^ 0x81]) + data[at + 1 :]


@given(st.lists(st.lists(st.binary(max_size=700), min_size=1, max_size=4), max_size=5))
@settings(derandomize=True, max_examples=size(20, 60), deadline=None)
def test_round_trip(groups: list[list[bytes]]) -> None:
    """Every payload is read back in order, despite the padding after each sync, and the tail is clean."""
    data, ranges = build(groups)
    found = scan(data, FIRST, NUMBER)
    assert payloads(data) == [payload for group in groups for payload in group]
    assert found.tail is Tail.CLEAN
    assert found.next_sequence == FIRST + len(ranges)
    assert found.end == (ranges[-1][1] if ranges else PAGE_BYTES)


def test_golden_file() -> None:
    """The on-disk format matches version 1 byte for byte."""
    data, _ = build([[b"alpha", b""], [bytes(range(256))]], slack=0)
    assert data == GOLDEN.read_bytes()


@pytest.mark.parametrize("last", sampled([b"tail record", b"x" * 700, bytes(600)], 2))
def test_cut_at_every_byte_of_the_last_two_records_is_torn(last: bytes) -> None:
    """A file truncated within its last records yields every complete record and a tail that can be discarded."""
    for groups in ([[b"first"], [b"second", last]], [[b"first"], [b"second"], [last]], [[b"first", b"second", last]]):
        data, ranges = build(groups, slack=0)
        flat = [payload for group in groups for payload in group]
        for cut in range(ranges[-2][0], len(data)):
            for truncated in (data[:cut], data[:cut] + bytes(2 * PAGE_BYTES)):
                found = scan(truncated, FIRST, NUMBER)
                # A record that lost only its trailing padding is still complete.
                spans = [(start + RECORD_HEADER_BYTES, len(p)) for (start, _), p in zip(ranges, flat, strict=True)]
                complete = [
                    truncated[at - RECORD_HEADER_BYTES : at + n] == data[at - RECORD_HEADER_BYTES : at + n]
                    for at, n in spans
                ]
                assert len(found.spans) == [*complete, False].index(False), cut
                assert payloads(truncated) == flat[: len(found.spans)]
                assert found.tail is not Tail.DAMAGED, (cut, len(truncated))


@pytest.mark.parametrize("synced", [True, False])
def test_flip_of_any_byte_in_a_middle_record_is_damage(synced: bool) -> None:
    """A changed byte in a record that others follow is never skipped or cut, whether or not a sync followed it."""
    middle = bytes(range(1, 200))
    groups = [[b"before"], [middle], [b"after"]] if synced else [[b"before", middle, b"after"]]
    data, ranges = build(groups)
    start, end = ranges[1]
    for at in range(start, end):
        found = scan(flipped(data, at), FIRST, NUMBER)
        if found.tail is Tail.CLEAN:
            assert at >= start + RECORD_HEADER_BYTES + len(middle)  # in the padding: harmless
            assert len(found.spans) == 3
        else:
            assert (found.tail, found.bad_offset) == (Tail.DAMAGED, start)


def test_flip_in_the_last_record_is_damage() -> None:
    """A complete record that was damaged later is not mistaken for a torn one, although nothing follows it."""
    data, ranges = build([[b"before"], [bytes(range(1, 100))]])
    start, _ = ranges[-1]
    for at in range(start, start + RECORD_HEADER_BYTES + 99):
        assert scan(flipped(data, at), FIRST, NUMBER).tail is Tail.DAMAGED


WITH_ZEROS = [[b"before"], [b"a" * 470, b"b" * 700 + bytes(1600) + b"c" * 700]]


def test_golden_file_with_empty_sectors() -> None:
    """A record stores its number of all-zero sectors."""
    assert build(WITH_ZEROS, slack=0)[0] == GOLDEN.with_name("wal_file_v1.1.bin").read_bytes()


@pytest.mark.parametrize("before", [0, 200, 470])
def test_zeros_in_the_last_payload_are_not_mistaken_for_a_lost_sector(before: int) -> None:
    """At any offset within a sector, a flipped byte is damage and a lost sector is a torn write."""
    data, ranges = build([[b"a" * before, WITH_ZEROS[-1][-1]]])
    start, end = ranges[-1]
    for at in range(start + RECORD_HEADER_BYTES, end - 8, 13):
        assert scan(flipped(data, at), FIRST, NUMBER).tail is Tail.DAMAGED
    for sector in range(start - start % 512, end, 512):
        lost = max(sector, start)
        torn = data[:lost] + bytes(sector + 512 - lost) + data[sector + 512 :]
        assert scan(torn, FIRST, NUMBER).tail is (Tail.CLEAN if torn == data else Tail.TORN)


def test_lost_page_before_a_record_that_no_sync_covered_is_torn() -> None:
    """A power cut may keep a later page and lose an earlier one: without a sync between them nothing was promised."""
    data, ranges = build([[b"kept"], [b"a" * 5000, b"b" * 5000]])
    start = ranges[1][0]
    for lost in range(start, ranges[2][1], 512):
        found = scan(data[:lost] + bytes(512) + data[lost + 512 :], FIRST, NUMBER)
        assert found.tail is Tail.TORN
        assert found.next_sequence == FIRST + (2 if lost >= ranges[2][0] else 1)


def test_lost_page_before_a_record_that_proves_a_sync_is_damage() -> None:
    """A later record proves that the lost one was durable, so the log must not be truncated there."""
    data, ranges = build([[b"kept"], [b"a" * 5000], [b"b" * 5000]])
    start = ranges[1][0]
    found = scan(data[:start] + bytes(512) + data[start + 512 :], FIRST, NUMBER)
    assert found.tail is Tail.DAMAGED
    assert PAGE_BYTES <= found.bad_offset <= start


def test_garbage_after_the_last_record_loses_nothing() -> None:
    """A changed byte where nothing was ever written leaves all records readable and the log usable."""
    data, ranges = build([[b"one", b"two"], [b"three"]])
    for at in range(ranges[-1][1], len(data), 7):
        found = scan(flipped(data, at), FIRST, NUMBER)
        assert (len(found.spans), found.tail) == (3, Tail.TORN)


def test_flip_in_the_padding_before_a_page_is_harmless() -> None:
    """The bytes between a sync and the next page are unused."""
    data, ranges = build([[b"one"], [b"two"]])
    for at in range(ranges[0][1], ranges[1][0], 5):
        assert len(scan(flipped(data, at), FIRST, NUMBER).spans) == 2


def test_a_record_from_another_file_is_ignored() -> None:
    """A disk may expose stale bytes of an older file, even with the right sequence number."""
    data, _ = build([])
    data = data[:PAGE_BYTES] + encode_record(b"stale", FIRST, FIRST - 1, NUMBER - 1, PAGE_BYTES) + bytes(100)
    assert scan(data, FIRST, NUMBER).spans == ()


@given(st.binary(max_size=3000), st.integers(0, 3000))
@settings(derandomize=True, max_examples=size(26, 80), deadline=None)
def test_a_scan_tolerates_arbitrary_bytes(noise: bytes, shift: int) -> None:
    """Records before the garbage survive."""
    data, _ = build([[b"one"]], slack=0)
    found = scan(data + bytes(shift) + noise, FIRST, NUMBER)
    assert found.next_sequence == FIRST + 1


def test_flip_of_any_byte_of_the_file_header_is_damage() -> None:
    """The file header is never torn, so any difference is damage."""
    page = encode_file_header(FileHeader(VOLUME, NUMBER, FIRST))
    assert decode_file_header(page, VOLUME, "f") == FileHeader(VOLUME, NUMBER, FIRST)
    for at in range(56):
        with pytest.raises(CorruptWal, match="byte 0"):
            decode_file_header(flipped(page, at), VOLUME, "f")


def test_file_of_another_volume_is_refused() -> None:
    """It is reported as a volume mismatch, not as damage."""
    page = encode_file_header(FileHeader(VolumeId(bytes(16)), 1, 1))
    with pytest.raises(VolumeMismatch):
        decode_file_header(page, VOLUME, "f")


def test_newer_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dwd.codec.wal_frame.VERSION", 3)
    page = encode_file_header(FileHeader(VOLUME, 1, 1, is_sealed=True))
    monkeypatch.undo()
    with pytest.raises(FormatTooNew):
        decode_file_header(page, VOLUME, "f")
