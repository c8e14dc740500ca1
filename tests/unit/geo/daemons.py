"""Regions of real daemons, for `@simulated` tests, with access to the state and services of each leader."""

import stat
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from itertools import permutations, product
from unittest.mock import AsyncMock, patch

import trio
from msgspec.structs import replace

from dwd.geo.profiles import ProfileGate
from dwd.geo.replication.feed_client import SourceRegion
from dwd.model.errors import DataMissing, Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace.queries import lookup
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, StoreData
from dwd.storage.segments.segments import new_buffer
from dwd.wire.region_messages import SegmentBytes
from tests.system_simulation.deployment import link_regions, start_region
from tests.system_simulation.faults import hosts_of
from tests.system_simulation.inspection import inside, record_daemons, services_of
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until


class GeoRegion(Region):
    """A region whose first node is inspected. Paths are absolute."""

    @property
    def geo(self):
        return services_of(self.nodes[0].daemon).geo

    @property
    def metadata(self):
        return self.geo.regions.metadata

    @property
    def state(self):
        return self.metadata.state

    @property
    def id(self):
        return self.state.volume.region

    @property
    def realm(self):
        return region_rows.realms(self.state)[ROOT_REALM]

    @property
    def holds(self) -> bool:
        """Whether it may acknowledge changes to the root realm."""
        return self.realm.primary == self.id and self.run(lambda: self.geo.levels.holds(self.realm))

    @cached_property
    def mount(self) -> Mount:
        return Mount(f"{self.name}-mount", self, self.nodes[0], "timeout=10").mount()

    def run(self, function, *arguments):
        """Call a function, which may be asynchronous, in the daemon."""
        return inside(self.nodes[0].daemon, lambda _: function(*arguments))

    def record_of(self, other: "GeoRegion"):
        return self.run(region_rows.find_region, self.state, other.id)

    def row_of(self, other: "GeoRegion") -> dict:
        return next(row for row in self.dwd("region ls")["regions"] if row["id"] == other.id)

    def find(self, path: str) -> int | None:
        """Return an inode number."""
        number = ROOT
        for name in filter(None, path.split("/")):
            if (inode := self.run(lookup, self.state, number, name.encode())) is None:
                return None
            number = inode.number
        return number

    def read(self, path: str) -> bytes:
        """Return the local copy of a small file, with a question mark for each missing byte."""
        number, reader = self.find(path), self.geo.feed_source._reader

        async def byte_at(offset: int) -> bytes:
            try:
                return bytes(await reader.read(number, offset, 1))
            except DataMissing:
                return b"?"

        return b"".join(self.run(byte_at, offset) for offset in range(self.run(self.state.inode, number).size))

    def damage(self) -> list[dict]:
        """Return the findings of fsck, apart from missing data."""
        findings = self.dwd("fsck")["findings"]
        return [row for row in findings if row["severity"] != "info" and row["code"] != "missing-bytes"]

    def perform(self, operation):
        """Log a command, without waiting for other regions."""
        return self.run(self.metadata.perform, operation)

    def begin_make(self, path: str, kind: int = stat.S_IFREG):
        directory, _, name = path.rpartition("/")
        return self.perform(MakeNode(self.find(directory), name.encode(), 0, kind | 0o755, 0, 0))

    def begin_write(self, path: str, data: bytes, offset: int = 0):
        """Log a write whose data is in a segment, as a mount's is only if it is large."""
        segments, buffer = self.geo.feed_source._segments, new_buffer(len(data))
        buffer[: len(data)] = data
        segment = self.run(lambda: segments.write(self.metadata.new_segment_id(), buffer, len(data), None))
        store = StoreData(segment, (FileData(self.find(path), ((offset, len(data), 0),)),))
        return self.run(self.metadata.perform, store, partial(segments.in_flight.discard, segment.id))

    def acknowledges(self, done) -> bool:
        """Wait for the regions that a logged change needs, and return whether they confirmed it in time."""
        try:
            self.run(lambda: self.geo.levels.is_far(done) and self.geo.levels.reached(done))
        except Unreachable:
            return False
        return True

    def make(self, path: str, kind: int = stat.S_IFREG) -> bool:
        return self.acknowledges(self.begin_make(path, kind))

    def write(self, path: str, data: bytes, offset: int = 0) -> bool:
        return self.acknowledges(self.begin_write(path, data, offset))

    def write_inline(self, path: str, data: bytes, offset: int = 0) -> bool:
        return self.acknowledges(self.perform(StoreData(None, (FileData(self.find(path), (), ((offset, data),)),))))

    def alter_realm(self, **fields: object) -> None:
        """Change the root realm's cached record, into a state that no single command produces."""
        region_rows.realms(self.state)[ROOT_REALM] = replace(self.realm, **fields)

    def take_over(self) -> None:
        """Log the last command of a promotion, without its checks."""
        self.perform(replace(shown(self.realm), primary=self.id, epoch=self.realm.epoch + 1))

    def restart(self) -> None:
        self.nodes[0].kill()
        self.nodes[0].start()
        self.nodes[0].wait_until_serving()


def start_regions(*names: str, level="local", fails_over=False, sizes=(), **options) -> list[GeoRegion]:
    """Start linked regions, of one node unless `sizes` says otherwise. The first is the primary."""
    record_daemons()
    regions = [GeoRegion(name, **options) for name in names]
    for region, size in zip(regions, (*sizes, *[1] * len(names)), strict=False):
        region.is_witness = region.name == "witness"
        start_region(region, size)
    link_regions(*regions)
    if level != "local":
        regions[0].dwd("geo level", "/", level)
    if fails_over:
        regions[0].dwd("geo failover", "/", "on")
        wait_until(lambda: regions[0].holds, "the primary has its lease")
    settle(*regions)
    return regions


def settle(*regions: GeoRegion) -> None:
    """Wait until each of these regions has all changes of the others."""

    def has_all(region: GeoRegion, other: GeoRegion) -> bool:
        row = region.row_of(other)
        return not (row["problem"] or row["lag_commands"])

    wait_until(lambda: all(has_all(*pair) for pair in permutations(regions, 2)), "the regions are in sync")


def part(region: Region, other: Region) -> None:
    """Drop the traffic between two regions."""
    for link in product(hosts_of(region), hosts_of(other)):
        NETWORK.block(*link)
        NETWORK.block(*link[::-1])


def lose(*regions: Region) -> None:
    """Cut these regions off from all others, and restore every other link."""
    sites = {region.name for region in regions}
    for source, target in permutations(NETWORK.hosts.values(), 2):
        is_lost = source.site != target.site and not sites.isdisjoint((source.site, target.site))
        (NETWORK.block if is_lost else NETWORK.unblock)(source, target)


def restore_links() -> None:
    lose()


@contextmanager
def watching_requests(watch) -> Iterator[None]:
    """Call `watch(sender, receiver, request)`, with region ids, before each request. It may raise DwError."""
    send = ProfileGate.request

    async def request(gate, region, message, seconds):
        watch(gate._metadata.state.volume.region, region, message)
        return await send(gate, region, message, seconds)

    with patch.object(ProfileGate, "request", request):
        yield


def without_calls(*pairs: tuple[GeoRegion, GeoRegion]):
    """Fail the requests of each first region to the second, as a firewall does. The opposite requests work."""
    refused = {(sender.id, receiver.id) for sender, receiver in pairs}

    def watch(sender, receiver, _):
        if (sender, receiver) in refused:
            raise Unreachable("a firewall is in the way")

    return watching_requests(watch)


@contextmanager
def without_data(region: GeoRegion, *sources: GeoRegion) -> Iterator[None]:
    """Let a region get commands from these regions but no file data, as when they have dropped their segments."""
    fetch, ids = SourceRegion.fetch, {source.id for source in sources}

    async def fetch_nothing(source, length, request):
        if source.metadata is region.metadata and source.region in ids:
            return bytes(length), SegmentBytes(0, ((0, length),))
        return await fetch(source, length, request)

    no_inline_data = patch("dwd.geo.replication.feed_server.FeedServer._inline_data", AsyncMock(return_value=()))
    with patch.object(SourceRegion, "fetch", fetch_nothing), no_inline_data:
        yield


async def hang(*_: object) -> None:
    """Replace a coroutine that must never finish."""
    await trio.sleep_forever()
