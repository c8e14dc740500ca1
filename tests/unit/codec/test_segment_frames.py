"""Frames of encrypted and compressed segments, root keys and sealed messages."""

import base64
import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from dwd.codec.encryption import Sealer, SecretKey
from dwd.codec.segment_frames import FRAME_BYTES, FrameCodec, FrameRange, stored_bytes_max
from dwd.codec.volume_identity import decode_identity, encode_identity
from dwd.codec.wrapped_key import parse_root_key, unwrap, wrap
from dwd.model.errors import DecryptionFailed, WrongKey
from dwd.model.limits import SEGMENT_BYTES_MAX, STORED_BYTES_MAX
from dwd.statemachine.schema import records
from dwd.storage.metastore.keyring import add_key
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_sealing import RecordSealer
from tests.unit.statemachine.schema.version_2_examples import pinned

KEY, OTHER = SecretKey(bytes(range(32))), SecretKey(bytes(range(200, 232)))
GOLDEN = Path(__file__).parents[2] / "golden"
SALT = b"s" * 16


def encoded(codec, data, salt=SALT):
    target = bytearray(stored_bytes_max(len(data)))
    transform = codec.encode(data, salt, target)
    return transform, target[: transform.stored_length]


def decoded(codec, transform, stored, total, at, length, cuts=()):
    frames = FrameRange(transform, total, at, length)
    edges = [frames.start, *sorted(cut for cut in cuts if frames.start < cut < frames.end), frames.end]
    return codec.decode(frames, [stored[start:end] for start, end in zip(edges, edges[1:], strict=False)])  # noqa: RUF007


@pytest.mark.parametrize("codec", [FrameCodec(KEY), FrameCodec(KEY, True), FrameCodec(None, True)])
@pytest.mark.parametrize("total", [600, FRAME_BYTES, FRAME_BYTES + 1, 700_001, SEGMENT_BYTES_MAX])
def test_every_range_reads_back(codec, total):
    rng = random.Random(total)
    data = b"".join(bytes(150_000) + rng.randbytes(100_000) for _ in range(total // 250_000 + 1))[:total]
    transform, stored = encoded(codec, data)
    assert len(stored) <= STORED_BYTES_MAX
    assert (len(stored) < total) == codec.compresses
    ranges = [
        (0, total),
        (total - 1, 1),
        *((at := rng.randrange(total), rng.randint(1, min(total - at, 300_000))) for _ in range(40)),
    ]
    for at, length in ranges:
        cuts = [rng.randrange(len(stored)) for _ in range(30)]
        assert decoded(codec, transform, stored, total, at, length, cuts) == data[at : at + length]


def test_incompressible_data_is_stored_unchanged():
    data = random.Random(0).randbytes(200_000)
    assert FrameCodec(None, True).encode(data, SALT, bytearray(stored_bytes_max(len(data)))) is None


def test_frames_cannot_be_altered_or_moved():
    codec, data, size = FrameCodec(KEY), bytes(2 * FRAME_BYTES), FRAME_BYTES + 16
    transform, stored = encoded(codec, data)
    assert stored[:FRAME_BYTES] != stored[size:][:FRAME_BYTES]
    for forged in (
        stored[size:] + stored[:size],
        encoded(codec, data, b"t" * 16)[1],
        bytes([stored[0] ^ 1]) + stored[1:],
    ):
        with pytest.raises(DecryptionFailed):
            decoded(codec, transform, forged, len(data), 0, 1)


def test_a_message_opens_only_with_its_key_purpose_and_context():
    sealer = Sealer(KEY, "one", SALT)
    sealed = sealer.seal(b"text", b"here")
    assert sealed != sealer.seal(b"text", b"here")
    assert Sealer(KEY, "one", b"t" * 16).open(sealed, b"here") == b"text"
    for other, raw, context in (
        (Sealer(OTHER, "one", SALT), sealed, b"here"),
        (Sealer(KEY, "two", SALT), sealed, b"here"),
        (sealer, sealed, b"there"),
        (sealer, sealed[:10], b"here"),
    ):
        with pytest.raises(DecryptionFailed):
            other.open(raw, context)


def test_only_the_root_key_unwraps():
    wrapped = wrap(KEY, OTHER, SALT, 5)
    assert (unwrap(wrapped, OTHER), unwrap(wrapped, KEY)) == (KEY, None)
    assert KEY.secret not in wrapped.sealed


@pytest.mark.parametrize(
    "raw",
    [
        OTHER.secret,
        OTHER.secret.hex().encode() + b"\n",
        OTHER.secret.hex().upper().encode("utf-8-sig") + b"\r\n",
        (OTHER.secret.hex() + "\r\n").encode("utf-16"),
        base64.b64encode(OTHER.secret) + b"\n",
        base64.urlsafe_b64encode(OTHER.secret).rstrip(b"="),
    ],
)
def test_a_root_key_is_accepted_as_tools_save_it(raw):
    assert parse_root_key(raw, "it") == OTHER


@pytest.mark.parametrize("raw", [b"", b"password\n", bytes(31), bytes(33), b"g" * 64, "é".encode() * 43])
def test_a_malformed_root_key_is_refused(raw):
    with pytest.raises(WrongKey, match=f"it has {len(raw)} bytes"):
        parse_root_key(raw, "it")


def test_stored_samples_stay_readable(tmp_path):
    """An identity, a log record, a segment with its record, and a state store, all under the root key OTHER."""
    golden = pinned("encryption_v4.txt")
    identity, segment = decode_identity(golden["identity"]), records.SEGMENT.decode(golden["record"])
    assert (identity.compresses, unwrap(identity.key, OTHER)) == (True, KEY)
    assert (encode_identity(identity), records.SEGMENT.encode(segment)) == (golden["identity"], golden["record"])
    data = decoded(FrameCodec(KEY), segment.transform, golden["segment"], segment.length, 0, segment.length)
    assert data == bytes(FRAME_BYTES) + b"tail"
    add_key(identity.volume, KEY)
    assert RecordSealer(identity.volume).open(7, golden["log"], "") == b"payload"
    with closing(
        SqliteStore.open(Path(shutil.copy(GOLDEN / "store_v4.sqlcipher", tmp_path)), identity.volume)
    ) as store:
        assert store.get(b"key") == b"value"
