"""The exchange of alert state sends only what a node lacks, and repairs a copy that differs."""

from types import SimpleNamespace

import msgspec

from dwd.model.errors import Unreachable
from dwd.monitoring.alerting.core.conditions import Observation
from dwd.monitoring.alerting.core.state import Alert, Saved, Silence, State
from dwd.monitoring.alerting.peers import MERGE, MergeRequest, ObserveRequest, Peers
from dwd.monitoring.alerting.replica import Replica


class Pair:
    def __init__(self):
        self.leader, self.follower = self.node(1), self.node(2)
        self.is_cut = False
        self.sent = []  # the number of alerts in each state that has crossed the network

    def node(self, number):
        members = [SimpleNamespace(id=node, is_present=True, witness=False) for node in (1, 2)]
        observation = Observation(node=number, leads=number == 1, findings=(), samples=())
        return Peers(
            metadata=SimpleNamespace(state=SimpleNamespace(nodes=lambda: members)),
            replica=Replica(SimpleNamespace(read=Saved), SimpleNamespace(now_ns=int)),
            observer=SimpleNamespace(node=number, observe=lambda _: observation),
            is_witness=bool,
            call_node=self.call,
        )

    async def call(self, _node, command, arguments):
        if self.is_cut:
            raise Unreachable("cut off")
        if command == MERGE.name:
            request = msgspec.msgpack.decode(arguments, type=MergeRequest)
            report, state = await self.follower.serve_merge(request), request.state
        else:
            report = await self.follower.serve_observe(msgspec.msgpack.decode(arguments, type=ObserveRequest))
            state = report.state
        if state is not None:
            self.sent.append(len(state.alerts))
        return msgspec.msgpack.encode(report)

    async def exchange(self, *subjects):
        """Raise alerts on the leader, poll and publish, and return what was sent."""
        alerts = (
            Alert(rule="r", subject=name, started=1.0, updated=1.0, severity="warning", text="") for name in subjects
        )
        self.leader.replica.merge(State().with_alerts(alerts))
        self.sent = []
        for report in await self.leader.poll(()):
            self.leader.replica.merge(report.state or State())
        await self.leader.publish()
        assert self.is_cut or self.follower.replica.state == self.leader.replica.state
        return self.sent


async def test_only_changes_are_sent_even_after_some_were_missed():
    pair = Pair()
    await pair.exchange(*"abcde")
    assert await pair.exchange() == []
    assert await pair.exchange("f") == [1]
    pair.is_cut = True
    await pair.exchange("g")
    pair.is_cut = False
    assert await pair.exchange("h") == [2]


async def test_a_node_that_lost_its_state_gets_all_of_it_and_keeps_its_own_changes():
    pair = Pair()
    await pair.exchange(*"abc")
    pair.follower = pair.node(2)
    pair.follower.replica.merge(State(silences={"s": Silence(rule="*", subject="*", until=9.0)}))
    assert await pair.exchange() == [0, 3]
    assert "s" in pair.leader.replica.state.silences
