"""The corrections by which a file with several links counts once in the total of every directory."""

import heapq
from collections.abc import Callable, Iterable, Iterator


def meeting_points(directories: Iterable[int], parent_of: Callable[[int], int]) -> Iterator[int]:
    """Yield a directory each time the paths from two links to the root join in it.

    A file is added to the directory of each link and subtracted from each of these. Parents must have lower numbers
    than their children.
    """
    heap = [-directory for directory in directories]
    heapq.heapify(heap)
    while len(heap) > 1:
        deepest = -heapq.heappop(heap)
        if deepest == -heap[0]:
            yield deepest
        else:
            heapq.heappush(heap, -parent_of(deepest))
