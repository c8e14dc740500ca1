"""The caller of the admin command that the current task serves."""

from contextvars import ContextVar
from typing import Final

# A user's name, or uid:N for a caller on the admin socket, as in the audit log.
CALLER: Final[ContextVar[str]] = ContextVar("caller", default="")
