"""State stores that are large enough for incremental checkpoints and snapshots."""

from contextlib import closing
from pathlib import Path
from random import Random

from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.system.host.data_dir import read_identity


def padding() -> list[tuple[bytes, bytes]]:
    """Return 9 MB of incompressible rows in an unused table, which are the same each time."""
    random = Random(0)
    return [(b"~%06d" % number, random.randbytes(900)) for number in range(10_000)]


def enlarge(data: Path) -> None:
    """Add those rows to the state store of a stopped node."""
    identity = read_identity(data)
    assert identity is not None
    with closing(SqliteFile.open(data / "store" / "namespace.db", identity.volume)) as file:
        file.write(padding(), file.applied_index)
