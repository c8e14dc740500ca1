"""What a home answers in a whole sync fits in a message, whatever its files are like."""

import stat

from msgspec.msgpack import encode

from dwd.model.limits import PEER_BODY_BYTES_MAX, SYMLINK_BYTES_MAX
from tests.unit.namespace.sites import enter, found, sync


def test_long_symbolic_links_come_in_portions() -> None:
    """All were one answer, for which the other region dropped the connection: at each try, for good."""
    home = found()
    for number in range(PEER_BODY_BYTES_MAX // SYMLINK_BYTES_MAX + 1):
        home.make(b"%d" % number, stat.S_IFLNK | 0o777, target=b"t" * SYMLINK_BYTES_MAX)
    late, told = enter("two", [home]), list[object]()
    assert sync(home, late, told=told)
    assert late.view() == home.view()
    assert max(len(encode(step)) for step in told) < PEER_BODY_BYTES_MAX // 2
