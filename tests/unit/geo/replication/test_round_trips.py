"""Round trips per change at level Quorum. The links are so long that other delays do not matter."""

from collections import Counter

import pytest

from dwd.geo.core.fetch_planner import REQUESTS_MAX
from dwd.geo.replication.deferred_acks import HELD_S
from dwd.geo.replication.feed_server import FeedServer
from dwd.model.ids import ROOT, LogIndex
from dwd.model.units import KIB, MIB
from dwd.statemachine.geo import outbox
from dwd.statemachine.schema.commands import Unlink
from dwd.statemachine.schema.region_commands import Acked
from dwd.wire.region_messages import AskFeed, FetchSegment
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import lose, restore_links, settle, start_regions, watching_requests

ROUND_TRIP_S = 0.4


def _regions(level="quorum"):
    """Start three regions with one file. The third is twice as far as the second."""
    regions = start_regions("east", "west", "south", level=level)
    NETWORK.buffer_bytes, NETWORK.bytes_per_s = 16 * MIB, float("inf")
    NETWORK.delay_s = lambda *hosts: ROUND_TRIP_S * (1 if "south" in {host.site for host in hosts} else 0.5)
    assert regions[0].make("/file")
    sleep(3)
    return regions


def _trips(function, *arguments) -> float:
    began = now()
    assert function(*arguments)
    return round((now() - began) / ROUND_TRIP_S, 1)


def _counting(counts: Counter):
    return watching_requests(lambda _, receiver, request: counts.update([(receiver, type(request))]))


@simulated
def test_changes_take_one_round_trip_also_while_others_are_in_flight():
    primary, *_ = _regions()

    def make(writer: int, writers: int) -> list[float]:
        sleep(writer * ROUND_TRIP_S / writers)
        return [_trips(primary.make, f"/{writers}-{writer}-{number}") for number in range(3)]

    for writers in (1, 4, REQUESTS_MAX - 1):
        results = [in_background(make, writer, writers) for writer in range(writers)]
        assert [result() for result in results] == [[1, 1, 1]] * writers


@pytest.mark.long
@pytest.mark.parametrize(("size", "is_limited", "trips"), [(256 * KIB, False, 1), (MIB + 1, False, 2), (KIB, True, 2)])
@simulated
def test_small_segments_are_sent_with_their_commands(size, is_limited, trips):
    """They are not fetched again. Larger segments are fetched, as are all segments under a rate limit."""
    primary, *others = _regions()
    for other in others if is_limited else ():
        primary.dwd("region limit", other.name_in_group, "100MiB")
    data = (b"0123456789" * size)[:size]
    with _counting(asked := Counter()):
        assert _trips(primary.write, "/file", data) == trips
        settle(primary, *others)
    assert asked[primary.id, FetchSegment] == 2 * (trips - 1)
    assert all(other.mount.read_file("/file") == data for other in others)


@pytest.mark.long
@simulated
def test_replication_recovers_from_lost_replies():
    """The primary assumes that they were delivered. Latency eventually returns to one round trip."""
    primary, *others = _regions()
    lose(primary)
    is_acknowledged = in_background(primary.write, "/file", b"lost on its way")
    sleep(1)
    NETWORK.reset(primary.nodes[0].host)
    restore_links()
    sleep(8)  # after the last backoff, and before the pending request expires
    assert is_acknowledged(0)
    assert {other.read("/file") for other in others} == {b"lost on its way"}
    assert _trips(primary.write, "/file", b"next") == 1


@pytest.mark.long
@simulated
def test_only_one_poll_is_pending_if_no_writer_waits_for_replication():
    """This keeps the cost of an idle link minimal."""
    regions = _regions("local")
    with _counting(asked := Counter()):
        sleep(10 + 2 * ROUND_TRIP_S)
    assert [asked[region.id, AskFeed] for region in regions] == [2, 2, 2]


@pytest.mark.long
@simulated
def test_acks_count_before_they_are_logged():
    """Acks that arrive together are logged as one command."""
    primary, near, _ = _regions()
    before, results = primary.record_of(near).acked, []
    for number in range(4):
        results.append(in_background(primary.make, f"/{number}"))
        sleep(HELD_S / 8)
    assert all(result() for result in results)
    index, last = primary.state.index, primary.run(outbox.last, primary.state)
    assert primary.record_of(near).acked == before
    sleep(HELD_S + 0.01)
    assert (primary.record_of(near).acked, primary.state.index) == (last, index + 1)


@pytest.mark.long
@pytest.mark.parametrize(("level", "is_hurried"), [("quorum", True), ("local", False)])
@simulated
def test_disk_syncs_start_early_if_a_writer_waits_for_replication(level, is_hurried):
    """This applies to outgoing changes on the primary, and to incoming changes in the other regions."""
    primary, *others = _regions(level)
    assert primary.run(primary.geo.feed_source.is_awaited, [Unlink(ROOT, b"file")]) == is_hurried
    assert not primary.run(primary.geo.feed_source.is_awaited, [Acked(primary.id, LogIndex(1))])
    batcher, hurried = type(primary.metadata.syncs), []
    hurry, batcher.hurry = batcher.hurry, lambda syncs: hurried.append(syncs) or hurry(syncs)
    assert primary.make("/next")
    sleep(3)
    assert {other.metadata.syncs in hurried for other in others} == {is_hurried}


@pytest.mark.long
@simulated
def test_data_is_sent_to_the_fastest_region_first():
    """Both regions share the primary's link, so this holds whichever reply the disk barrier releases first."""
    feed, order = FeedServer.feed, []

    async def recording_feed(server, region, request):
        reply = await feed(server, region, request)
        order.extend([region] * len(reply.along))
        return reply

    FeedServer.feed = recording_feed
    primary, near, far = _regions()
    for number in range(12):
        assert primary.write("/file", bytes([number]) * KIB)
        sleep(1)
    assert order == [near.id, far.id] * 12
