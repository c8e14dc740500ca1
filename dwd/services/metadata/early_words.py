"""Requests whose askers want to hear that the leader has them durably, ahead of their outcome (ADR 32).

The word is a hint for who keeps the request until its outcome comes: it may be lost, and it is said once at most.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeAlias

from dwd.model.ids import RequestNumber, SessionId
from dwd.services.metadata.routing import Asked

Key: TypeAlias = tuple[SessionId, RequestNumber]


class EarlyWords:
    """Of this node's mounts. Bound: whoever puts one into `wanted` takes it out with the outcome."""

    def __init__(self) -> None:
        self.wanted: dict[Key, Callable[[], None]] = {}

    def teller(self, asked: Iterable[Asked]) -> Callable[[bool], None] | None:
        """Whom to tell whether these, which go to a log now, are durable there; None: nobody wants to know."""
        keys = [one.key for one in asked if one.key in self.wanted]
        return partial(self._tell, keys) if keys else None

    def _tell(self, keys: list[Key], is_durable: bool) -> None:  # noqa: FBT001 - it is called back
        for key in keys if is_durable else ():
            if (logged := self.wanted.pop(key, None)) is not None:
                logged()
