"""Concurrent iteration with a limited number of tasks."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import TypeVar

import trio

from dwd.model.errors import DwError

_T = TypeVar("_T")
_Result = TypeVar("_Result")


async def for_each(items: Iterable[_T], concurrency: int, perform: Callable[[_T], Awaitable[None]]) -> None:
    """Call `perform` on each item, starting in order, with at most `concurrency` calls running."""
    waiting = iter(items)

    async def work() -> None:
        for item in waiting:
            await perform(item)

    async with trio.open_nursery() as nursery:
        for _ in range(concurrency):
            nursery.start_soon(work)


async def map_concurrently(
    items: Collection[_T], call: Callable[[_T], Awaitable[_Result]], concurrency: int = 64
) -> dict[_T, _Result]:
    """Return the result for each item. After a DwError no call begins, and it is raised when the others have ended."""
    results: dict[_T, _Result] = {}
    failures: list[DwError] = []

    async def attempt(item: _T) -> None:
        try:
            if not failures:
                results[item] = await call(item)
        except DwError as failure:
            failures.append(failure)

    await for_each(items, min(concurrency, len(items)), attempt)
    if failures:
        raise failures[0]
    return {item: results[item] for item in items}
