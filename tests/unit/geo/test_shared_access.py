"""The sender's check of profiles, and the lifetime of revocations."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.cluster.user_store import UserStore
from dwd.geo.profiles import ProfileGate
from dwd.geo.user_replication import UserReplicator
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NotAMember, Unreachable
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.wire import region_messages as wire
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.geo.groups import TWO, AloneMetadata, group


def region(calls, profile):
    volume = group(TWO)
    volume.state.put_version(NEWEST)
    volume.do(PutDocument(COMPLIANCE_PROFILES, profile, b"{}", None))
    return (metadata := AloneMetadata(volume)), ProfileGate(metadata, calls, int, enable=proceed)


async def test_data_goes_only_to_a_region_whose_latest_report_has_the_profile():
    _, gate = region(calls := AsyncMock(), "hipaa")

    async def report(index, *enabled):
        await gate.receive(TWO, wire.ReportProfiles(wire.Profiles(index, enabled)))
        gate.changed()

    for request in (wire.AskFeed(0, 0), wire.BeginSync(), wire.FetchSegment(1), wire.FetchFiles((), 0)):
        with pytest.raises(NotAMember, match="region r2 lacks"):
            gate.check_caller(TWO, request)
    with pytest.raises(NotAMember):
        await gate.request(TWO, wire.StoreThere(b"s", 1, 0, (), b"data"), 1)
    calls.request.assert_not_called()
    await report(5, "hipaa")
    gate.check_caller(TWO, wire.BeginSync())
    await report(9)
    await report(7, "hipaa")
    with pytest.raises(NotAMember):
        gate.check_caller(TWO, wire.BeginSync())


async def test_a_profile_from_an_earlier_release_does_not_stop_replication():
    _, gate = region(calls := AsyncMock(), "soc2")
    assert await gate.exchange()
    calls.request.assert_not_called()
    assert not gate.mismatch(TWO)


async def test_a_revocation_is_kept_until_it_is_old_and_every_region_has_it(autojump_clock):
    metadata, gate = region(calls := AsyncMock(), "soc2")
    store = UserStore(metadata, SimpleNamespace(now_ns=lambda: 1_000_000 * NS_PER_S))
    replicator = UserReplicator(metadata, store, gate, print)
    await store.set_replicated(enabled=True)
    await store.revoke("KEY", {"old": 0, "new": store.now()})
    calls.request.return_value = (wire.UsersMerged(accepts=True), b"")
    for failure, kept in ((Unreachable("offline"), {"old", "new"}), (None, {"new"})):
        calls.request.side_effect = failure
        with trio.move_on_after(20):
            await replicator.run()
        assert store.revocations()["KEY"].keys() == kept
    await replicator.receive(TWO, wire.MergeUsers((wire.UserCopy("KEY", None, (("old", 0),)),)))
    assert store.revocations()["KEY"].keys() == {"new"}
