"""The client with which gateways and the web console use the daemon's admin socket."""

import os
from pathlib import Path
from typing import Final, TypeVar

import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadRequest, Overloaded, Unreachable
from dwd.system.host.unix_socket import address_of, directory_opened
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.protocol import (
    CALL_BYTES_MAX,
    REPLY_BYTES_MAX,
    SOCKET_NAME,
    Failed,
    Result,
    decode_reply,
    decode_report,
    encode_call,
)
from dwd.wire.admin.reports import Report

_CALLS_MAX: Final = 32  # at once, per client; the daemon accepts 256 connections
_IDLE_S_MAX: Final = 30.0  # a long-running command sends a heartbeat every five seconds

ReportT = TypeVar("ReportT", bound=Report)


class AdminClient:
    """Runs admin commands, each on its own connection."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / SOCKET_NAME
        self._calls = trio.Semaphore(_CALLS_MAX)

    async def call(
        self, command: AdminCommand[Request, ReportT], request: Request, user: str | None = None
    ) -> ReportT | Failed:
        """Run a command as the daemon's owner, or on behalf of a user, whose role the daemon then checks.

        Raises:
            BadRequest: the arguments are too large or cannot be encoded.
            Unreachable, Overloaded: the daemon did not reply, or too many commands are running.
        """
        body = encode_call(command, request, user=user)
        if len(body) > CALL_BYTES_MAX:
            raise BadRequest(f"the arguments of an admin command are limited to {CALL_BYTES_MAX} bytes")
        with trio.move_on_after(_IDLE_S_MAX) as scope:
            await self._calls.acquire()
        if scope.cancelled_caught:
            raise Overloaded(f"{_CALLS_MAX} admin commands are running; try again later")
        try:
            reply = await self._exchange(body)
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            raise Unreachable("the daemon is not running or did not respond") from error
        finally:
            self._calls.release()
        return reply if isinstance(reply, Failed) else decode_report(command, reply.report)

    async def _exchange(self, body: bytes) -> Result | Failed:
        reader = FrameReader(body_max=REPLY_BYTES_MAX, payload_max=0)
        with trio.socket.socket(trio.socket.AF_UNIX) as socket, trio.fail_after(_IDLE_S_MAX) as idle_timeout:
            with directory_opened(self._path.parent) as directory:
                await socket.connect(os.fsdecode(address_of(directory, self._path)))
            await trio.SocketStream(socket).send_all(encode_header(1, len(body), 0) + body)
            while count := await socket.recv_into(reader.space()):
                idle_timeout.relative_deadline = _IDLE_S_MAX
                for frame in reader.received(count):
                    if isinstance(reply := decode_reply(frame.body), Result | Failed):
                        return reply
        raise ConnectionResetError
