"""Fast imports, with the garbage collector disabled.

Collections during import rescan every loaded object and free little. They would take a third of the startup time of a
command, daemon or mount.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def loading(*, collects: bool = False) -> Iterator[None]:
    """Disable garbage collection while importing. Use only at startup.

    Objects that exist when the block exits are frozen and never collected. A long-lived process sets `collects` to
    free the classes that attrs has replaced, which take several megabytes.
    """
    gc.disable()
    try:
        yield
    finally:
        if collects:
            gc.collect()
        gc.freeze()
        gc.enable()
