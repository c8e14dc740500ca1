"""Which request is being performed: what is logged meanwhile, in any task or thread, belongs to it."""

from contextvars import ContextVar
from typing import Final

REQUEST_ID: Final[ContextVar[str]] = ContextVar("REQUEST_ID", default="")  # empty: nobody asked
