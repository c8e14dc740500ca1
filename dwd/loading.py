"""Load modules without the garbage collector: it would look at all that is loaded again and again, and find nothing.

That was a third of the time that a command, a daemon or a mount takes to start.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def loading() -> Iterator[None]:
    """Import in here, before the process has begun its work: what is there at the end is never collected."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
