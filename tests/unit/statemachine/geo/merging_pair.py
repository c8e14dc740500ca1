"""Two regions that both accept writes."""

from dwd.model.ids import InodeNumber
from tests.unit.statemachine.geo.merging_sites import Site, exchange, make, sites

NOON = 1_797_606_240 * 1_000_000_000  # 2026-12-18 15.04
EU, US = b"f (conflict, eu, 2026-12-18 15.04)", b"f (conflict, us, 2026-12-18 15.04)"


def joined_pair() -> list[Site]:
    """Like the `pair` fixture, for tests that need to call it directly."""
    made = sites(2)
    make(made[0], b"f", NOON)
    exchange(made, NOON)
    return made


def names(site: Site) -> dict[bytes, bytes]:
    """Return the contents of every path below the root."""
    return {path[1:]: content for path, content in site.contents().items() if path != b"/"}


FIRST = InodeNumber(2)
