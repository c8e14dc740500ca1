"""Each row of the table of refused combinations, in both orders where they exist."""

import errno
import os

import pytest

from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT
from dwd.model.region import RealmMode
from dwd.statemachine.namespace.file_operations import check_supported
from dwd.statemachine.schema import group_version
from dwd.statemachine.schema.file_commands import CloneRange, MakeUnnamed
from dwd.statemachine.schema.region_commands import PutRealm
from tests.cluster.conftest import shared_clusters  # noqa: F401  fixture
from tests.external.conftest import s3  # noqa: F401  fixture
from tests.harness.external import new_prefix
from tests.harness.postgres import postgres_server
from tests.mount.volume import durably, dwd
from tests.regions.sites import admit_offline_region
from tests.unit.statemachine.geo import sites as simulated
from tests.unit.statemachine.volume import FILE

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]

# The deployment, and a command that it refuses.
COMMANDS = {
    Combination.RETENTION_ACTIVE_ACTIVE: [
        *("region retention hold /merged", "region retention hold /"),
        *("region geo mode /held active-active", "region geo mode /scheduled active-active"),
    ],
    Combination.QUOTA_ACTIVE_ACTIVE: [
        *("region quota set /merged --inodes 1", "region geo mode /limited active-active"),
    ],
    Combination.RETENTION_NEW_REALM: ["region geo level /held quorum"],
    Combination.QUOTA_NESTED_REALM: ["region quota set / --inodes 1", "region geo level /limited/sub quorum"],
    Combination.MIXED_ENCRYPTION: ["encrypted region add --token {token}"],
    Combination.PARTITIONS_REGIONS: ["region partition enable / --yes", "groups region token create"],
    Combination.POSTGRESQL_PARTITIONS: ["database partition enable / --yes"],
    Combination.POSTGRESQL_PEERS: ["database region token create", "database token create"],
    Combination.POSTGRESQL_DISKS: ["database brick add {directory}"],
}
# The settings of the root realm, and a call that its replica refuses.
CALLS = {
    Combination.FILE_OPERATIONS_ACTIVE_ACTIVE: ({"mode": RealmMode.ACTIVE_ACTIVE}, MakeUnnamed(ROOT, 0, FILE, 0, 0)),
    Combination.CONDITIONS_FORWARDING: ({"forwards": True}, MakeUnnamed(ROOT, 0, FILE, 0, 0)),
    Combination.CLONES_REGIONS: ({}, CloneRange(2, 0, 1, 3, 0)),
}


def started(clusters, *options):
    cluster = clusters()
    cluster.begin(1, *options)
    return cluster.machines[0]


@pytest.fixture(scope="module")
def region(shared_clusters):
    node = started(shared_clusters)
    node.mount()
    for name in ("held", "limited/sub", "merged", "scheduled"):
        (node.path / name).mkdir(parents=True)
    node.request("retention hold", "/held")
    node.request("quota set", "/limited", "--inodes", "9")
    job = ("retention", "set", "/scheduled", "--for", "1d", "--only-new", "--min-age", "1h", "--yes")
    dwd("schedule", "add", "seal", "--every", "1d", "--data", node.data, "--", *job)
    admit_offline_region(node.request("region token create")["token"])
    node.request("geo mode", "/merged", "active-active")
    return node


@pytest.fixture(scope="module")
def groups(shared_clusters):
    node = started(shared_clusters)
    node.request("partition enable", "/", "--yes")
    return node


@pytest.fixture(scope="module")
def encrypted(shared_clusters, tmp_path_factory):
    key = tmp_path_factory.mktemp("key") / "key"
    key.touch(0o600)
    durably(key, os.urandom(32).hex().encode())
    return started(shared_clusters, "--key-file", str(key))


@pytest.fixture(scope="module")
def database(s3, shared_clusters):
    node = shared_clusters().machine()
    node.root.chmod(0o755)
    with postgres_server(node.root) as server:
        node.launch("--brick", new_prefix(), "--metadata", server.url())
        node.wait_until_listening()
        yield node
        node.stop()


def test_every_row_has_a_case():
    assert COMMANDS.keys() | CALLS.keys() == set(Combination)


@pytest.mark.long
@pytest.mark.parametrize(("pair", "case"), [(pair, case) for pair, cases in COMMANDS.items() for case in cases])
def test_a_command_names_the_combination_and_changes_nothing(request, s3, region, tmp_path, pair, case):
    token = region.request("region token create")["token"] if "{token}" in case else ""
    deployment, command = case.format(token=token, directory=tmp_path).split(maxsplit=1)
    node = request.getfixturevalue(deployment)

    def settings():
        bricks = [brick["id"] for brick in node.request("brick ls")["bricks"]]
        return bricks, [
            node.request(name, check=False) for name in ("geo ls", "quota ls", "snapshot ls", "retention show")
        ]

    before = settings()
    assert pair.message in node.request(command, check=False)["error"]["message"]
    assert settings() == before


@pytest.mark.parametrize("pair", CALLS)
def test_a_call_is_unsupported(pair):
    (settings, operation), primary = CALLS[pair], simulated.create_first_region()
    primary.do(PutRealm(0, ROOT, primary.region, 1, **settings))
    replica = simulated.add_region("two", [primary])
    replica.state.put_version(7)
    replica.do(group_version.RECORD)
    with pytest.raises(NamespaceRefusal, match=pair.reason):
        check_supported(replica.state, operation)
    assert replica.refused(operation) == errno.EOPNOTSUPP
