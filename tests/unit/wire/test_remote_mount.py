"""The messages of client-only mounts keep their encoding."""

from pathlib import Path

import msgspec

from dwd.wire import remote_mount as wire

GOLDEN = Path(__file__).parents[2] / "golden/remote_mount_messages_v1.txt"
REQUESTS = (wire.Challenge(1, "KEY", bytes(32)), wire.Enroll("token", b"csr"), wire.Attach(1))
REPLIES = (wire.Proof(b"digest"), wire.Enrolled(b"cert", b"cas"), wire.Attached(), wire.Rejected("code", 0, "why"))


def test_messages_match_the_golden_file():
    stored = [bytes.fromhex(line) for line in GOLDEN.read_text().split()]
    for message, body in zip((*REQUESTS, *REPLIES), stored, strict=True):
        assert isinstance(message, wire.Attached) or wire.encode_remote(message) == body
    assert tuple(map(wire.decode_remote_request, stored[: len(REQUESTS)])) == REQUESTS
    assert tuple(map(wire.decode_remote_reply, stored[len(REQUESTS) :])) == REPLIES


def test_an_older_mount_ignores_the_new_fields():
    class Attached(msgspec.Struct, array_like=True, tag=212):
        pass

    body = wire.encode_remote(wire.Attached(mounts=3, upload_key=b"k"))
    assert body.hex() == "93ccd403c4016b"
    assert wire.decode_remote_reply(bytes.fromhex("92ccd403")) == wire.Attached(mounts=3)
    assert msgspec.msgpack.decode(body, type=Attached) == Attached()
