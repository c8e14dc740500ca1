"""A benchmark subject that needs no mount."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from scripts.benchmarks import systems
from scripts.benchmarks.timed_rows import Size

TINY = Size(seconds=0.01, files=3, trees=1, stream_mib=1, random_mib=1)


@contextmanager
def local_system(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Make every mount point a link to one local directory."""
    (volume,) = systems.directories(work, "volume")
    for path in paths:
        if not path.is_symlink():
            path.rmdir()
            path.symlink_to(volume)
    yield
