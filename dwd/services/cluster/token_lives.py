"""How long tokens have lived, by a clock that is never set.

The log judges a token by its leader's time of day, and one that is behind, or was set back, would prolong it. So the
node that is asked for admission measures too, from when it applied the token. Of a token of before its start, or one
that came in a snapshot, it knows nothing: there the log's word is all.
"""

import math

import trio

from dwd.model.units import NS_PER_S
from dwd.namespace.commands import Command, PutToken
from dwd.namespace.outcomes import Outcome
from dwd.namespace.state import State


class TokenLives:
    """Told of every command that is applied while it runs."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._ends: dict[bytes, float] = {}  # trio's clock; of no more tokens than the state has

    def applied(self, command: Command, _: Outcome) -> None:
        """Begin to measure a new token."""
        operation = command.operation
        if type(operation) is PutToken:
            self._ends.setdefault(operation.hash, trio.current_time() + (operation.expires - command.time) / NS_PER_S)
            self._ends = {hashed: end for hashed, end in self._ends.items() if self._state.find_token(hashed)}

    def is_over(self, hashed: bytes) -> bool:
        """Whether a token was not used in its time. One that was may be shown again: its answer may have been lost."""
        token = self._state.find_token(hashed)
        return token is not None and not token.node and trio.current_time() > self._ends.get(hashed, math.inf)
