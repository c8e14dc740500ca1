"""What a home answers in a whole sync fits in a message, whatever its files are like; and what it estimates."""

import stat

import pytest
from msgspec.msgpack import encode

from dwd.geo.core import resync_source
from dwd.model.ids import EVERY_INODE, ROOT, LogIndex
from dwd.model.limits import PEER_BODY_BYTES_MAX, SYMLINK_BYTES_MAX
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo.resync_messages import CopiedRanges, ResyncQuery
from dwd.statemachine.schema.commands import Unlink
from tests.harness.sizes import size
from tests.unit.statemachine.geo.sites import Site, enter, found, sync


def test_long_symbolic_links_come_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    """All were one answer, for which the other region dropped the connection: at each try, for good."""
    scale = size(16, 1)  # divides both the size of a reply and the limit that it must stay under
    monkeypatch.setattr(resync_source, "_BYTES_MAX", resync_source._BYTES_MAX // scale)
    body_bytes_max = PEER_BODY_BYTES_MAX // scale
    home = found()
    for number in range(body_bytes_max // SYMLINK_BYTES_MAX + 1):
        home.make(b"%d" % number, stat.S_IFLNK | 0o777, target=b"t" * SYMLINK_BYTES_MAX)
    late, told = enter("two", [home]), list[object]()
    assert sync(home, late, told=told)
    assert late.view() == home.view()
    assert max(len(encode(step)) for step in told) < body_bytes_max // 2


def _weight(home: Site, had: LogIndex | None = None, copied: CopiedRanges = ()) -> int:
    basis = () if had is None else ((home.region, had),)
    wanted = ResyncQuery(home.region, (ROOT_REALM,), (), names=False, place=(ROOT, 0), until=EVERY_INODE, basis=basis)
    return resync_source.weigh(home.state, wanted, copied)


def test_only_bytes_that_the_other_lacks_are_weighed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not holes, files without a name, what it had, or what an earlier sync has copied; the unseen is like the seen."""
    home = found()
    first, second, third = (home.make(name).number for name in (b"first", b"second", b"third"))
    for number in (first, second, third):
        home.write(number, 5000, b"x" * 1000)
    had = home.state.index
    home.write(second, 5000, b"y" * 10)
    with monkeypatch.context() as patch:
        patch.setattr(resync_source, "_PASSED_MAX", 2)
        assert _weight(home) == 3000
    home.do(Unlink(ROOT, b"third"))
    assert _weight(home) == 2000
    assert _weight(home, had) == 10
    assert _weight(home, copied=((first, had),)) == 1000
