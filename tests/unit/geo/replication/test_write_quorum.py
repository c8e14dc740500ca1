"""Each level's behavior under failures: one case per row of the table in docs/concepts/geo-replication.md."""

import errno
import stat
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from dwd.geo.replication import feed_server
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.model.region import ROOT_REALM, GeoLevel, LagTarget
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.storage_node import TrioClock
from tests.unit.geo.daemons import lose, part, restore_links, settle, start_regions, without_calls
from tests.unit.statemachine.geo.sites import ship, synced_sites

_DOCUMENT: Final = Path(__file__).parents[4] / "docs/concepts/geo-replication.md"
_LOST: Final = ("another region", "the link to another region", "the primary")
_DATA: Final = bytes(range(250)) * 800
_DEFAULT_ROWS: Final = {("quorum", "the primary"), ("strong", "the link to another region")}


def table_rows() -> list[tuple[str, ...]]:
    """Return the rows of the table in the manual."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return [tuple(row) for row in rows if len(row) == 5 and row[1] in _LOST]


def test_the_table_has_a_row_for_every_level_and_failure() -> None:
    assert [row[:2] for row in table_rows()] == [(level.label, lost) for level in GeoLevel for lost in _LOST]


def _outcome(function, *arguments, stops_with=(errno.EIO,)) -> str:
    try:
        function(*arguments)
    except OSError as error:
        return "stop" if error.errno in stops_with else str(error)
    return "continue"


@pytest.mark.parametrize(
    ("level", "lost", "changes", "acknowledged", "reads"),
    [pytest.param(*row, marks=() if row[:2] in _DEFAULT_ROWS else pytest.mark.long) for row in table_rows()],
)
@simulated
def test_writes_and_reads_behave_as_the_table_documents(level, lost, changes, acknowledged, reads):
    """The primary is lost right after an acknowledgment, while one region does not get its changes."""
    regions = primary, _, third = start_regions("east", "west", "south", level=level)
    primary.mount.write_file("/before", _DATA)
    settle(*regions)
    assert all(region.mount.exists("/before") for region in regions)
    left = [region for region in regions if region is not {"another region": third, "the primary": primary}.get(lost)]
    if lost == "the primary":
        part(primary, third)
        last = "/last" if primary.make("/last") else "/before"
        lose(primary)
        assert any(region.find(last) for region in left) == (acknowledged == "kept")
    elif lost == "another region":
        lose(third)
    else:
        part(primary, third)
    readers = [in_background(_outcome, region.mount.read_file, "/before") for region in left]
    assert {reader() for reader in readers} == {reads}
    errors = (errno.EIO,) if primary in left else (errno.EIO, errno.EROFS)
    assert _outcome(left[0].mount.write_file, "/after", _DATA, stops_with=errors) == changes
    restore_links()
    settle(*regions)
    assert third.mount.read_file("/before") == _DATA
    assert acknowledged == "kept" or primary not in left
    assert changes == "stop" or third.mount.read_file("/after") == _DATA


@pytest.mark.parametrize("level", GeoLevel)
def test_the_leaders_disk_suffices_only_at_level_eventual(level: GeoLevel) -> None:
    """It does not if the write would be refused, or while the lag limit throttles changes."""
    primary, other, _ = synced_sites()
    primary.do(replace(shown(region_rows.realms(primary.state)[ROOT_REALM]), level=level))
    files = [FileData(primary.make(b"file").number, mtime=1)]
    ship(primary, other)
    here, there = (WriteQuorum(site.state, TrioClock(), is_alone=lambda: True) for site in (primary, other))
    assert here.is_eventual(files) == (level is GeoLevel.EVENTUAL)
    assert not there.is_eventual(files)
    assert not here.is_eventual([*files, FileData(primary.next_number, mtime=1)])
    here.target = LagTarget(0, is_bound=True)
    for name in (b"unshipped", b"later"):
        primary.make(name)
    assert not here.is_eventual(files)


@pytest.mark.long
@simulated
def test_the_level_applies_in_every_region_that_writes():
    """This includes the secondary regions of an active-active realm."""
    primary, other = start_regions("east", "west", level="quorum")
    primary.dwd("geo mode", "/", "active-active")
    settle(primary, other)
    lose(primary)
    assert not other.make("/only here")
    restore_links()
    assert other.make("/in both")


@pytest.mark.long
@pytest.mark.parametrize("level", ["quorum", "strong"])
@simulated
def test_a_manually_replaced_primary_acknowledges_nothing(level):
    """The other regions reconnect before it learns of the promotion. They fetch its changes and discard them."""
    old, new, third = start_regions("east", "west", "south", level=level)
    assert old.make("/before")
    with without_calls((old, new), (old, third)):
        lose(old)
        new.dwd("region promote", "--force")
        sleep(20)  # until the pending feed requests have ended
        unreferenced = old.begin_make("/unreferenced")
        restore_links()
        assert not old.acknowledges(unreferenced)
        wait_until(lambda: new.record_of(old).applied > new.realm.forked, "the change is fetched", 30)
    assert new.find("/unreferenced") is None


@pytest.mark.long
@pytest.mark.parametrize("is_up_to_date", [True, False])
@simulated
def test_a_primary_replaced_in_one_realm_still_acknowledges_in_others(is_up_to_date):
    """It forms a quorum with the third region, which knows the new primary, unless a local node is too old."""
    regions = old, new, third = start_regions("east", "west", "south", level="quorum")
    if not is_up_to_date:
        feed_server.all_nodes_are = lambda *_: False

    def new_realm(path):
        old.perform(realm := replace(shown(old.realm), id=next_realm(old.state), root=old.find(path), epoch=1))
        return realm

    assert all(old.make(path, stat.S_IFDIR) for path in ("/d", "/d/below"))
    taken = new_realm("/d")
    settle(*regions)
    part(old, new)
    new.perform(replace(taken, primary=new.id, epoch=2))
    wait_until(lambda: region_rows.realms(third.state)[taken.id].primary == new.id, "the third region knows")
    new_realm("/d/below")
    changes = [old.begin_make(path) for path in ("/d/f", "/d/below/f")]
    assert not any(map(old.acknowledges, changes))
    assert old.make("/beside") == is_up_to_date
    assert third.find("/beside")
