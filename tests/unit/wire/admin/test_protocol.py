"""The admin protocol's messages."""

import re
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.model.errors import BadRequest, BrickFault, NotPermitted
from dwd.wire.admin.cluster import NODE_DRAIN, NodeDrainRequest
from dwd.wire.admin.protection import HEAL_SET, HealSetRequest
from dwd.wire.admin.protocol import (
    AdminReply,
    Call,
    Failed,
    Progress,
    Result,
    decode_answer,
    decode_arguments,
    decode_call,
    decode_report,
    encode_answer,
    encode_call,
    failed,
    result,
)
from dwd.wire.admin.registry import FSCK, STATISTICS, STOP, FsckRequest, StatisticsRequest
from dwd.wire.admin.remedies import REMEDIES
from dwd.wire.admin.reports import StopReport

# The bytes of protocol 1. Never changed, only added to.
GOLDEN: dict[AdminReply, str] = {
    Progress(3, 10, "shards", "reading"): "9520030aa6736861726473a772656164696e67",
    Failed("no-space", "full", "remove", fault=False): "9522a86e6f2d7370616365a466756c6ca672656d6f7665c2",
}


def test_the_bytes_of_protocol_1_stay() -> None:
    """A client and a daemon of different versions read each other's envelope."""
    call = encode_call(FSCK, FsckRequest(metadata_only=True))
    assert call.hex() == "940101a46673636b81ad6d657461646174615f6f6e6c79c3"
    assert decode_arguments(FSCK, decode_call(call).arguments) == FsckRequest(metadata_only=True)
    for answer, raw in GOLDEN.items():
        assert encode_answer(answer).hex() == raw
        assert decode_answer(bytes.fromhex(raw)) == answer


def test_what_cannot_be_sent_is_refused() -> None:
    """Bytes of a name that are no UTF-8, which a shell passes on; a number that no message has room for."""
    with pytest.raises(BadRequest, match=r"node drain: .*surrogates"):
        encode_call(NODE_DRAIN, NodeDrainRequest(node="\udcff"))
    with pytest.raises(BadRequest, match=r"heal set: .*serialize ints"):
        encode_call(HEAL_SET, HealSetRequest(rate=1 << 64))


def test_a_result_carries_the_report() -> None:
    """A report comes back equal; fields that a newer daemon added are passed over."""
    report = StopReport(was_running=True, pid=7)
    answer = decode_answer(encode_answer(result(report)))
    assert isinstance(answer, Result)
    assert decode_report(STOP, answer.report) == report
    newer = msgspec.msgpack.encode({"was_running": True, "pid": 7, "mood": "good"})
    assert decode_report(STOP, msgspec.Raw(newer)) == report


def test_wrong_arguments_name_the_field() -> None:
    """What is wrong with a request is said by name."""
    with pytest.raises(BadRequest, match=r"statistics: .*component"):
        decode_arguments(STATISTICS, msgspec.Raw(msgspec.msgpack.encode({"component": 7})))


def test_another_protocol_is_refused() -> None:
    """A call of another protocol version is refused with both numbers."""
    body = msgspec.msgpack.encode(Call(99, "status", msgspec.Raw(msgspec.msgpack.encode(StatisticsRequest()))))
    with pytest.raises(BadRequest, match="99"):
        decode_call(body)


@given(st.binary(max_size=60))
def test_garbage_is_refused_and_nothing_else(raw: bytes) -> None:
    """Each decoder returns a value or raises BadRequest."""
    for decode in (decode_call, decode_answer):
        with suppress(BadRequest):
            decode(raw)


def test_an_error_is_sent_with_its_kind_and_remedy() -> None:
    """The remedy belongs to the code; a message cannot break out of its line."""
    assert failed(BrickFault("disk\n\x1b[2Jgone\udcff")) == Failed(
        "brick-fault", r"disk\x0a\x1b[2Jgone\xff", REMEDIES["brick-fault"], fault=True
    )
    assert not failed(NotPermitted("no")).fault


def test_every_code_has_a_remedy() -> None:
    """An operator is told what to do about each error code that the source declares."""
    top = Path(__file__).parents[4]
    sources = [path.read_text() for program in ("dwd", "dwfs") for path in (top / program).rglob("*.py")]
    codes = {
        code for source in sources for code in re.findall(r'^    code(?:: [^=]+)? = "([a-z-]+)"$', source, re.MULTILINE)
    }
    assert {"bad-request", "not-running", "usage", "unknown-verb", "cannot-mount", "mount-failed"} <= codes
    assert codes <= REMEDIES.keys()
