"""The stored and transmitted bytes of the brick index, the shard queues and the requests that use them."""

from pathlib import Path

import msgspec

from dwd.model.cluster_version import BRICK_INDEX
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.wire import repair_examples as examples

GOLDEN = Path(__file__).parents[2] / "golden/brick_index_v8.txt"


def encoded_lines():
    state = State(MemoryStore())
    state.put_version(BRICK_INDEX)
    state.put_segment(examples.SEGMENT)
    for index, operation in enumerate(examples.OPERATIONS, 1):
        apply(state, index, Command(1, operation))
    messages = (*examples.OPERATIONS, *examples.PEER_REQUESTS, *examples.BRICK_REQUESTS, *examples.BRICK_REPLIES)
    lines = [f"{type(message).__name__} {msgspec.msgpack.encode(message).hex()}" for message in messages]
    return lines + [f"{key.hex()} {value.hex()}" for key, value in state.store.range(b"8", b":")]


def test_the_encodings_match_the_golden_file():
    assert encoded_lines() == GOLDEN.read_text().splitlines()
