"""The copying of bytes between two connections."""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

import trio

from dwd.model.units import KIB
from dwd.ports import ByteStream

_CHUNK_BYTES: Final = 256 * KIB
_LINGER_S: Final = 10.0


async def relay(
    served: ByteStream, other: ByteStream, until: Callable[[], Awaitable[None]] = trio.sleep_forever
) -> None:
    """Copy in both directions until either side closes or `until` returns, then close `other`.

    The caller runs and closes `served`.
    """

    async def watch() -> None:
        await until()
        nursery.cancel_scope.cancel()

    with closing(other):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, served, other, nursery.cancel_scope)
            nursery.start_soon(_copy, other, served, nursery.cancel_scope)
            nursery.start_soon(watch)
            await other.run()
            nursery.cancel_scope.cancel()


async def _copy(source: ByteStream, target: ByteStream, scope: trio.CancelScope) -> None:
    space = memoryview(bytearray(_CHUNK_BYTES))
    with suppress(OSError, trio.ClosedResourceError):
        while count := await source.receive_into(space):
            target.put(bytes(space[:count]))
            target.flush()
            await target.drained()
        with trio.move_on_after(_LINGER_S):
            while target.waiting_bytes:  # noqa: ASYNC110 - drained() allows a backlog
                await trio.sleep(_LINGER_S / 1000)
    scope.cancel()
