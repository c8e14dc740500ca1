"""Frames on a data connection."""

from collections.abc import Sequence

from dwd.codec.buffer_pool import Buffer
from dwd.codec.frame import encode_header
from dwd.system.native._native import Connection


def send_frame(
    connection: Connection, correlation: int, body: bytes, payload: Sequence[Buffer], deadline: float
) -> None:
    """Send one frame. Blocks. Raises OSError."""
    connection.send((encode_header(correlation, len(body), sum(map(len, payload))), body, *payload), deadline)
