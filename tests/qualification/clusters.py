"""The deployments in one region that store data on disks."""

from tests.qualification import faults
from tests.qualification.deployment import Deployment
from tests.qualification.hosts import require, retry
from tests.qualification.program import WORK

_SPLITTING_CAPACITY = 3  # writes per second, which the probes alone exceed


@faults.fault()
def move_partition(scene):
    """Move a partition to the newest group, and that group's leader to a healthy node."""
    healthy = scene.random.choice([node for node in scene.deployment.nodes if node is not scene.node])
    report = retry(lambda: healthy.dwd("partition ls"))
    newest = max(group["id"] for group in report["groups"])
    paths = [partition["path"] for partition in report["partitions"] if partition["group"] < newest]
    if not paths:
        return
    path = scene.random.choice(paths)

    def move():
        current = healthy.dwd("partition ls")
        group = next(partition["group"] for partition in current["partitions"] if partition["path"] == path)
        if group < newest:
            healthy.dwd("partition move", path, "--group", newest)
        if not any((row["id"], row["leader"]) == (max(group, newest), healthy.node_name) for row in current["groups"]):
            healthy.dwd("partition move", path, "--to", healthy.node_name)

    with scene.outage([healthy]):
        retry(move, 300)


class Single(Deployment):
    """One node with one mount, which has exclusive access."""

    node_names = ("node",)
    lanes = (
        (faults.restart_daemon, faults.pause_daemon, faults.kill_mount, faults.fill_disk),
        faults.STORAGE,
    )
    is_encrypted = False
    spared = ()

    def build(self):
        self.admin.serve()
        self.mount(self.admin)
        self.add_schedules_and_receivers()


class Cluster(Deployment):
    """Three encrypted nodes with client-only mounts, two gateways and a quota."""

    node_names = ("a", "b", "c")
    other_names = ("client1", "client2")
    lanes = (faults.NODE, faults.STORAGE, faults.CLIENT, (faults.delay_and_loss, faults.rotate_key, faults.rotate_ca))
    exists_in_previous_release = True

    def build(self):
        self.form_cluster(*self.nodes)
        self.add_user()
        self.mount(*(self.hosts[name] for name in ("a", "b", *self.other_names)))
        self.start_gateways(*self.nodes[:2])
        self.admin.dwd("quota set", f"/{WORK}", "--bytes=4G", "--inodes=100000")
        self.add_schedules_and_receivers()


class Partitions(Deployment):
    """Five nodes on which each program has a partition, and the balancer moves them."""

    node_names = ("a", "b", "c", "d", "e")
    other_names = ("client",)
    lanes = (
        (*faults.NODE, faults.kill_groups),
        faults.STORAGE,
        faults.CLIENT,
        (faults.delay_and_loss, faults.rotate_key, faults.rotate_ca, move_partition),
    )
    exists_in_previous_release = True

    def build(self):
        self.form_cluster(*self.nodes)
        self.add_user()
        self.mount(*(self.hosts[name] for name in ("a", "b", "client")))
        self.start_gateways(self.hosts["b"])
        self.admin.dwd("partition enable", f"/{WORK}", "--yes")
        self._set_balancer(_SPLITTING_CAPACITY, cool_down_s=600)

    def enable_new_features(self):
        super().enable_new_features()
        self.add_schedules_and_receivers()

    def recover(self):
        """Also wait for the groups, and make further splits rare, because each costs three processes."""
        super().recover()
        groups = retry(self._healthy_groups, 300)
        load = sum(group["requests_per_s"] for group in groups)
        # At the second capacity, a node can be hot but a group seldom is, so leaders and replicas move.
        capacity = _SPLITTING_CAPACITY if len(groups) == 1 else max(8, round(0.7 * load))
        retry(lambda: self._set_balancer(capacity, cool_down_s=240))

    def _healthy_groups(self):
        groups = self.admin.dwd("partition ls")["groups"]
        require(all(group["state"] == "ok" for group in groups), f"a group has not recovered: {groups}")
        return groups

    def _set_balancer(self, capacity, cool_down_s):
        options = (f"--capacity={capacity}", f"--cool-down={cool_down_s}", "--interval=15", "--imbalance=1.1")
        self.admin.dwd("balance mode", "automatic", *options)

    def check_features(self):
        actions = self.admin.dwd("balance history", "--limit=200")["actions"]
        if not any((action["kind"], action["outcome"]) == ("split", "done") for action in actions):
            yield "features", f"the balancer has split no group: {actions}"
