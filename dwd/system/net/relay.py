"""The copying of bytes between two connections."""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final, TypeAlias

import trio

from dwd.model.units import KIB
from dwd.ports import ByteStream

_CHUNK_BYTES: Final = 256 * KIB
_LINGER_S: Final = 10.0

Forward: TypeAlias = Callable[[], Awaitable[bool]]  # queues some input at the target; False at the end of the input


async def relay(
    served: ByteStream,
    other: ByteStream,
    until: Callable[[], Awaitable[None]] = trio.sleep_forever,
    forward: Forward | None = None,
) -> None:
    """Copy in both directions until either side closes or `until` returns, then close `other`.

    The caller runs and closes `served`. `forward` replaces the plain copying of what `served` receives.
    """

    async def watch() -> None:
        await until()
        nursery.cancel_scope.cancel()

    with closing(other):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, forward or _unchanged(served, other), other, nursery.cancel_scope)
            nursery.start_soon(_copy, _unchanged(other, served), served, nursery.cancel_scope)
            nursery.start_soon(watch)
            await other.run()
            nursery.cancel_scope.cancel()


def _unchanged(source: ByteStream, target: ByteStream) -> Forward:
    space = memoryview(bytearray(_CHUNK_BYTES))

    async def forward() -> bool:
        count = await source.receive_into(space)
        target.put(bytes(space[:count]))
        return count > 0

    return forward


async def _copy(forward: Forward, target: ByteStream, scope: trio.CancelScope) -> None:
    with suppress(OSError, trio.ClosedResourceError):
        while await forward():
            target.flush()
            await target.drained()
        with trio.move_on_after(_LINGER_S):
            while target.waiting_bytes:  # noqa: ASYNC110 - drained() allows a backlog
                await trio.sleep(_LINGER_S / 1000)
    scope.cancel()
