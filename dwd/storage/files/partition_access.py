"""What mount connections need from partitioning, which is in a higher layer: the map, relays and request counts."""

from collections import Counter
from collections.abc import Awaitable, Callable

import attrs

from dwd.model.scope import Scope
from dwd.ports import ByteStream
from dwd.wire.messages import PartitionMap


@attrs.frozen(eq=False)
class PartitionAccess:
    """The calls into partitioning, and the requests that this replica has served, by partition."""

    map_from: Callable[[int], PartitionMap]
    # Connects to a group's mount socket, or raises DwError. The second result waits until that replica fails.
    connect: Callable[[int], Awaitable[tuple[ByteStream, Callable[[], Awaitable[None]]]]]
    # Asks the root group whether a squashed scope may reach a partition, in a snapshot or now (0). Raises DwError.
    is_open: Callable[[Scope, int, int], Awaitable[bool]]
    reads: Counter[int] = attrs.field(factory=Counter)
    writes: Counter[int] = attrs.field(factory=Counter)
