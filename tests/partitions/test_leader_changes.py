"""Partition commands that meet a change of the root group's leader."""

import pytest

from dwd.model.errors import NotLeader, Stalled
from dwd.partitions.jobs import follow
from dwd.wire.admin.partitions import JobReport, JobRequest
from tests.cluster.simulated import (
    start_cluster,
)
from tests.system_simulation.scripted import simulated


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True])
@simulated
def test_an_idempotent_command_continues_on_the_next_leader(is_killed):
    leader, follower, _ = start_cluster()
    (leader.kill if is_killed else leader.daemon.pause)()
    report = follower.dwd("partition weigh", follower, 2)
    assert (report["node"], report["weight"]) == (follower.name, 2)


async def test_a_started_job_is_not_reported_as_refused():
    async def call_leader(request):
        if request.id:
            raise NotLeader("node 1 lost leadership before it replied")
        return JobReport(id="job")

    with pytest.raises(Stalled, match="completes or cancels"):
        await follow(call_leader, JobRequest(), lambda _: None)
