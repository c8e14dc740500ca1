"""The check for system calls that some builds of Python leave out."""

import fcntl
import os
import sys

from dwd.model.errors import BadConfig


def require_memory_files(*, sealed: bool = True) -> None:
    """Raise BadConfig unless this Python can create files in memory and, with `sealed`, seal them."""
    if not hasattr(os, "memfd_create") or (sealed and not hasattr(fcntl, "F_ADD_SEALS")):
        raise BadConfig(
            f"{sys.executable} was built against a C library without memfd_create or its seals, as conda builds are; "
            "install dwfs with your distribution's Python"
        )
