"""The id of the current request, attached to everything logged for it in any task or thread."""

from contextvars import ContextVar
from typing import Final

REQUEST_ID: Final[ContextVar[str]] = ContextVar("REQUEST_ID", default="")  # empty outside a request
