"""The deployment on S3 and replicated PostgreSQL, and the faults of these services."""

import shutil
import time

from tests.cluster.mounted import Violation
from tests.gateway.harness import program
from tests.harness.forwarder import Forwarder
from tests.harness.s3_server import SECRET, USER
from tests.qualification import faults
from tests.qualification.deployment import Deployment
from tests.qualification.hosts import S3_PORT, require, retry
from tests.qualification.postgres import Postgres
from tests.qualification.program import WORK

_BUCKET = "files"
_SYNCHRONOUS = "--synchronous_standby_names=*"


@faults.fault()
def fail_over_database(scene):
    deployment = scene.deployment
    with scene.outage(deployment.database_hosts[:1], deployment.mounts, ["DWFS_DATABASE_UNAVAILABLE"]):
        deployment.databases[0].stop()
        time.sleep(faults.OUTAGE_S)
        deployment.databases.reverse()
        deployment.database_hosts.reverse()
        deployment.databases[0].query("SELECT pg_promote()")
        shutil.rmtree(deployment.databases[1].data)
        deployment.start_replica()


@faults.fault()
def kill_object_store(scene):
    deployment = scene.deployment
    with scene.outage([deployment.hosts["s3"]], deployment.mounts, ["DWFS_BUCKET_UNAVAILABLE"]):
        deployment.object_store.kill()
        deployment.object_store.wait()
        time.sleep(faults.OUTAGE_S)
        deployment.start_object_store()


@faults.fault()
def corrupt_cache(scene):
    """Only the owner uses its cache, and another fault may be replacing the owner."""
    with scene.outage(scene.deployment.nodes):
        caches = [node.data / "cache" for node in scene.deployment.nodes]
        require(any(any(cache.glob("*")) for cache in caches), "no host has cached data")
        for cache in caches:
            faults.flip_bits(cache, scene.random)


class External(Deployment):
    """Three hosts on a bucket, with the log in PostgreSQL and a synchronous replica of it."""

    node_names = ("a", "b", "c")
    other_names = ("s3", "db1", "db2")
    lanes = (
        (*(fault for fault in faults.NODE if fault is not faults.kill_daemon), fail_over_database, kill_object_store),
        (corrupt_cache,),
        (faults.kill_mount, faults.pause_mount, faults.kill_gateway),
        (faults.delay_and_loss, faults.rotate_key),
    )

    @property
    def admin(self):
        return retry(self._owner)

    @property
    def serving_nodes(self):
        return [self.admin]

    @property
    def spared(self):
        return self.nodes[-1:]  # not the first owner

    def victim(self, planned):
        """Choose the owner in two rounds of three, and otherwise a standby."""
        owner, wants_owner = self.admin, planned.seed % 3 > 0
        nodes = [node for node in (planned.node, *self.nodes) if not (planned.faults[0].kills and node in self.spared)]
        return next((node for node in nodes if (node is owner) == wants_owner), planned.node)

    def _owner(self):
        for node in self.nodes:
            if node.endpoint in node.run("ss", "-ltn") and "state" in node.dwd("status", check=False):
                return node
        raise Violation("the volume has no owner")

    def build(self):
        self.start_object_store()
        self.hosts["s3"].run(program("aws"), "s3", "mb", f"s3://{_BUCKET}")
        self.database_hosts = [self.hosts["db1"], self.hosts["db2"]]
        self.databases = [
            Postgres(host.directory / "data", host.directory / "postgres.log", host.command(), host.address)
            for host in self.database_hosts
        ]
        self.databases[0].create()
        with (self.databases[0].data / "pg_hba.conf").open("a") as rules:
            rules.write("host all,replication all samenet trust\n")
        self.databases[0].start(_SYNCHRONOUS)
        self.start_replica()
        for node in self.nodes:
            Forwarder(S3_PORT, ("127.0.0.1", S3_PORT), node.namespace, self.hosts["s3"].address)
            self.replace_node(node)
            node.mount("--data", node.data)  # a mount restarts a former owner as a standby
        (self.nodes[0].mountpoint / WORK).mkdir()
        self.add_user()
        self.start_gateways(*self.nodes[1:])
        self.add_schedules_and_receivers()

    def data_directories(self):
        return [self.hosts["s3"].directory / "data" / _BUCKET / "volume/shards"]

    def start_object_store(self):
        host = self.hosts["s3"]
        settings = (f"MINIO_ROOT_USER={USER}", f"MINIO_ROOT_PASSWORD={SECRET}", "MINIO_UPDATE=off", "MINIO_CI_CD=1")
        server = (program("minio"), "server", "--quiet", f"--address=:{S3_PORT}")
        self.object_store = host.spawn("minio", "env", "MINIO_BROWSER=off", *settings, *server, host.directory / "data")
        retry(lambda: require(f":{S3_PORT}" in host.run("ss", "-ltn"), "MinIO does not listen"), 60, 0.5)

    def start_replica(self):
        primary, replica = self.databases
        replica.create(self.database_hosts[0].address)
        replica.start(_SYNCHRONOUS)
        query = "SELECT sync_state FROM pg_stat_replication"
        retry(lambda: require(("sync",) in primary.query(query), "the replica is not synchronous"), 60, 0.5)

    def replace_node(self, node):
        servers = ",".join(host.address for host in self.database_hosts)
        url = f"postgresql://dwfs@{servers}/postgres?target_session_attrs=read-write"
        node.dwd("serve", "--background", "--brick", f"s3://{_BUCKET}/volume", "--metadata", url, *self.key_options)

    def rotate_key(self):
        """Rotate on the owner, and replace the key files that the other hosts remember."""
        self.generate_key()
        new = self.key_options[1]
        retry(lambda: self.admin.dwd("key rotate", *self.key_options))
        for earlier in set(self.root.glob("root-*.key")) - {new}:
            shutil.copy(new, self.root / "key.new").replace(earlier)

    def recover(self):
        retry(super().recover, 60)
        retry(self._require_standbys)
        retry(self._acknowledge_audit_logs)

    def _acknowledge_audit_logs(self):
        """Account for the logs that former owners have kept, as the guide says. The owner must not lack its own."""
        owner = self.admin
        for row in owner.dwd("audit status")["logs"]:
            if row["state"] == "missing" and not (owner.data / "audit" / row["log"]).exists():
                owner.dwd("audit acknowledge", row["log"], "--reason=takeover")

    def _require_standbys(self):
        findings = self.admin.dwd("health detail", check=False).get("findings")
        require(findings is not None and "DWFS_STANDBY_UNAVAILABLE" not in str(findings), f"{findings}")
