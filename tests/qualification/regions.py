"""The deployment with two regions and a witness, and the faults of whole regions."""

import time

from tests.qualification import faults
from tests.qualification.deployment import Deployment
from tests.qualification.hosts import require, retry
from tests.qualification.program import content, read_or_none, write
from tests.qualification.writers import Appender

_REGION_OUTAGE_S = 50
_SEALED = "archive/record"
_UIDS = range(65530, 65536)  # of PostgreSQL and pjdfstest


def _region_outage(scene, region):
    """Return a region's hosts, and the record of its outage."""
    deployment = scene.deployment
    hosts = [host for host in deployment.hosts.values() if host.region == region]
    return hosts, scene.outage(hosts, hosts, ["DWFS_REGION_AWAY"], scope="region", subjects=[f"region {region}"])


def _primary_outage(scene):
    """Like _region_outage(), but also excuse the other region's steps that begin in the first 30 s.

    A forwarded change whose reply is lost with the primary fails, because its successor cannot tell whether it ran.
    """
    deployment = scene.deployment
    retry(lambda: _require_in_sync(deployment.hosts["east1"]), 120)  # otherwise there must be no failover
    forwarding = [host for host in deployment.mounts if host.region != "east"]
    with faults.Scene(deployment, "lose_forwarded_replies").outage([], forwarding):
        return _region_outage(scene, "east")


def _require_in_sync(node):
    for region in node.dwd("region ls")["regions"]:
        require(not region.get("out_of_sync"), f"{node.name} reports {region}")


def _require_primary(node, region):
    realm = node.dwd("geo ls")["realms"][0]
    require(realm["home"] == region and not realm["closed"], f"{node.name} reports {realm}")


@faults.fault(alone=True)
def crash_primary_region(scene):
    hosts, outage = _primary_outage(scene)
    with outage, faults.crashed(scene.deployment, hosts):
        time.sleep(_REGION_OUTAGE_S)
        _require_primary(scene.deployment.hosts["west1"], "west")


@faults.fault()
def isolate_primary_region(scene):
    hosts, outage = _primary_outage(scene)
    with outage, scene.deployment.network.partition(hosts):
        time.sleep(_REGION_OUTAGE_S)
        _require_primary(scene.deployment.hosts["west1"], "west")


@faults.fault()
def isolate_other_region(scene):
    hosts, outage = _region_outage(scene, scene.random.choice(("west", "witness")))
    with outage, scene.deployment.network.partition(hosts, incoming=scene.random.random() < 0.5):
        time.sleep(_REGION_OUTAGE_S)


@faults.fault()
def delay_and_loss_between_regions(scene):
    hosts = [host for host in scene.deployment.hosts.values() if host.region == "east"]
    with scene.outage(hosts), scene.deployment.network.delay_and_loss(hosts):
        time.sleep(faults.OUTAGE_S)


class Regions(Deployment):
    """Two regions of three nodes and a witness, with automatic failover, retention and the HIPAA profile."""

    node_names = ("east1", "east2", "east3", "west1", "west2", "west3", "witness")
    lanes = (
        (*faults.NODE, crash_primary_region, isolate_primary_region, isolate_other_region),
        faults.STORAGE,
        (faults.kill_mount, faults.pause_mount, faults.kill_gateway),
        (delay_and_loss_between_regions, faults.rotate_key, faults.rotate_ca),
    )

    @property
    def admins(self):
        return [self.hosts["east1"], self.hosts["west1"]]

    spared = admins

    def build(self):
        for node in self.nodes:
            node.region = node.name.rstrip("123")
        for start in (0, 3, 6):
            self.form_cluster(*self.nodes[start : start + 3])
        east, west = self.admins
        west.dwd("region add", "--token", east.dwd("region token create")["token"])
        self.hosts["witness"].dwd("region add", "--witness", "--token", east.dwd("region token create")["token"])
        for command, value in (("geo level", "quorum"), ("geo writes", "forward"), ("geo failover", "on")):
            retry(lambda command=command, value=value: east.dwd(command, "/", value), 60)
        retry(lambda: east.dwd("geo failover", "/", "--degraded-writes=allow"), 60)
        self._enable_profile()
        self.mount(east, self.hosts["east2"], west)
        self.start_gateways(self.hosts["east2"])
        (east.mountpoint / _SEALED).parent.mkdir()
        write(east.mountpoint / _SEALED, content(_SEALED))
        east.dwd("retention set", "/archive", "--for=7y", "--yes")
        self.add_schedules_and_receivers()

    def programs(self):
        yield from super().programs()
        yield Appender, self.hosts["west1"]  # shows a forwarded change that is applied twice

    def _enable_profile(self):
        for admin in self.admins:
            admin.dwd("user replication enable")
        self.add_user()
        self.admin.dwd("compliance grant", "load", "--reason=qualification", "--expires=30d")
        for uid in _UIDS:
            self.admin.dwd("user add", f"user{uid}", "--uid", uid)
            self.admin.dwd("compliance grant", f"user{uid}", "--reason=qualification", "--expires=30d")
        self.admin.dwd("audit set", "--retention-days=2190", "--yes")
        self.admin.dwd("compliance enable", "hipaa", "--yes")

    def replace_node(self, node):
        """Also account for the lost node's audit log."""
        super().replace_node(node)
        admin = self.hosts[f"{node.region}1"]
        for row in admin.dwd("audit verify", check=False)["logs"]:
            if row["state"] == "missing":  # refused for the log of another member
                admin.dwd("audit acknowledge", row["log"], "--reason=lost node")

    def recover(self):
        """Also return the primary role to the first region, as an operator would."""
        super().recover()
        east, west = self.admins
        retry(self._require_replication, 600)
        if west.dwd("geo ls")["realms"][0]["home"] != "east":
            with faults.Scene(self, "fail_back").outage([west], self.mounts):
                retry(lambda: west.dwd("geo failover", "/", "off"))
                retry(lambda: east.dwd("region promote"))
                retry(lambda: east.dwd("geo failover", "/", "on"))
                retry(self._require_replication, 600)

    def _require_replication(self):
        for admin in self.admins:
            _require_in_sync(admin)
            for region in admin.dwd("region ls")["regions"]:
                require(not region["problem"] and (region["lag_seconds"] or 0) < 5, f"{admin.name} reports {region}")

    def check_features(self):
        for admin in self.admins:
            path = admin.mountpoint / _SEALED
            admin.run("rm", "-f", path, check=False)
            if read_or_none(path) != content(_SEALED):
                yield "features", f"the sealed file has changed, or {admin.name} could remove it"
            admin.dwd("audit verify")
            for conflict in admin.dwd("conflict ls")["conflicts"]:  # a former primary's unacknowledged changes
                admin.dwd("conflict resolve", conflict["id"], "--keep=winner", "--yes")
