"""Seven daemons in three zones: five vote, and the others serve mounts and replace voters."""

from collections.abc import Callable

import pytest

from tests.cluster.machines import Cluster
from tests.mount.volume import durably, wait_until

pytestmark = pytest.mark.long

_ZONES = "aaabbbc"
_CONVERGE_TIMEOUT_S = 90.0


def test_five_of_seven_nodes_vote(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    cluster.begin(1, "--zone", _ZONES[0])
    first = cluster.machines[0]
    for zone in _ZONES[1:]:
        machine = cluster.machine()
        machine.join(first.token(), "--zone", zone)
        machine.serve()

    def voters() -> dict[str, str]:
        return {row["name"]: row["zone"] for row in cluster.members() if row["role"] in {"leader", "voter"}}

    wait_until(lambda: sorted(voters().values()) == list("aabbc"), "the voters are spread", _CONVERGE_TIMEOUT_S)
    in_a, in_b = (machine for machine in cluster.machines if machine.name not in voters())
    assert [row["name"] for row in cluster.members() if row["role"] == "learner"] == [in_a.name, in_b.name]
    assert not {"DWFS_NO_LEADER", "DWFS_NODE_UNREACHABLE"} & in_b.health_codes()
    assert first.request("node ok-to-stop", in_b.name, check=False)["left"] == 5

    voter_file, learner_file = first.mount() / "file", in_a.mount() / "file"
    for number in range(10):
        writer, reader = (voter_file, learner_file) if number % 2 else (learner_file, voter_file)
        durably(writer, b"%d" % number)
        assert reader.read_bytes() == b"%d" % number

    lost = next(machine for machine in cluster.machines if voters().get(machine.name) == "b")
    lost.kill()
    wait_until(
        lambda: in_b.name in voters() and lost.name not in voters(), "the voter is replaced", _CONVERGE_TIMEOUT_S
    )
    assert sorted(voters().values()) == list("aabbc")
    lost.serve()

    drained = next(machine for machine in cluster.machines[1:] if voters().get(machine.name) == "a")
    first.request("node drain", drained.name)
    wait_until(
        lambda: in_a.name in voters() and drained.name not in voters(), "the voter is replaced", _CONVERGE_TIMEOUT_S
    )
    durably(learner_file, b"as a voter")
    assert voter_file.read_bytes() == b"as a voter"

    first.request("node remove", "--force", "--yes", in_b.name)
    # The drained node votes until the restarted one has caught up.
    wait_until(lambda: sorted(voters().values()) == list("aabbc"), "the voters are spread", _CONVERGE_TIMEOUT_S)
    assert lost.name in voters()
