"""What mount connections need from partitioning, which is in a higher layer: the map, relays and request counts."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NoReturn

import attrs

from dwd.model.errors import BadRequest
from dwd.model.scope import Scope
from dwd.ports import ByteStream
from dwd.wire.messages import PartitionMap


async def _refuse(group: int) -> NoReturn:
    raise BadRequest(f"this daemon does not relay connections to group {group}")


async def _closed(_scope: Scope, _partition: int, _snapshot: int) -> bool:
    return False


@attrs.define(eq=False)
class PartitionAccess:
    """The hooks that the daemon sets, and the requests that this replica has served, by partition."""

    map_from: Callable[[int], PartitionMap] = lambda _: PartitionMap((), (), complete=True)
    # Connects to a group's mount socket, or raises DwError. The second result waits until that replica fails.
    connect: Callable[[int], Awaitable[tuple[ByteStream, Callable[[], Awaitable[None]]]]] = _refuse
    # Asks the root group whether a squashed scope may reach a partition, in a snapshot or now (0). Raises DwError.
    is_open: Callable[[Scope, int, int], Awaitable[bool]] = _closed
    reads: Counter[int] = attrs.field(factory=Counter)
    writes: Counter[int] = attrs.field(factory=Counter)
