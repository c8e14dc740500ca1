"""The deployments in one region that store data on disks."""

from tests.qualification import faults
from tests.qualification.deployment import Deployment
from tests.qualification.program import WORK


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
        (faults.delay_and_loss, faults.rotate_key, faults.rotate_ca),
    )
    exists_in_previous_release = True

    def build(self):
        self.form_cluster(*self.nodes)
        self.add_user()
        self.mount(*(self.hosts[name] for name in ("a", "b", "client")))
        self.start_gateways(self.hosts["b"])
        self.admin.dwd("partition enable", f"/{WORK}", "--yes")
        # The low capacity makes the programs' load worth balancing.
        self.admin.dwd("balance mode", "automatic", "--capacity=30", "--interval=15", "--cool-down=120")

    def enable_new_features(self):
        super().enable_new_features()
        self.add_schedules_and_receivers()

    def check_features(self):
        if len(self.admin.dwd("partition ls")["groups"]) < 2:
            yield "features", f"the balancer has split no group: {self.admin.dwd('balance history')}"
