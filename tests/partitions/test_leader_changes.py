"""Partition commands that meet a change of the root group's leader."""

import os
import signal

import pytest

from dwd.model.errors import NotLeader, Stalled
from dwd.partitions.jobs import follow
from dwd.wire.admin.partitions import JobReport, JobRequest


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.slow
@pytest.mark.parametrize("failure", [signal.SIGSTOP, signal.SIGKILL])
def test_an_idempotent_command_continues_on_the_next_leader(clusters, failure):
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    follower = next(machine for machine in cluster.machines if machine is not leader)
    os.kill(leader.pid, failure)
    try:
        report = follower.request("partition weigh", follower.name, "2")
    finally:
        leader.daemon.kill()
        leader.daemon.wait()
    assert (report["node"], report["weight"]) == (follower.name, 2)


async def test_a_started_job_is_not_reported_as_refused():
    async def call_leader(request):
        if request.id:
            raise NotLeader("node 1 lost leadership before it replied")
        return JobReport(id="job")

    with pytest.raises(Stalled, match="completes or cancels"):
        await follow(call_leader, JobRequest(), lambda _: None)
