"""Concurrent iteration with a limited number of tasks."""

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import trio

_T = TypeVar("_T")


async def for_each(things: Iterable[_T], at_once: int, perform: Callable[[_T], Awaitable[None]]) -> None:
    """Call `perform` on each item, starting in order, with at most `at_once` calls running."""
    waiting = iter(things)

    async def work() -> None:
        for thing in waiting:
            await perform(thing)

    async with trio.open_nursery() as nursery:
        for _ in range(at_once):
            nursery.start_soon(work)
