"""The rolling upgrade from the previous release, under load and with a slow link."""

import signal

from tests.qualification.faults import Scene
from tests.qualification.hosts import retry
from tests.qualification.installations import CURRENT


def upgrade(deployment, load):
    """Upgrade the nodes while the programs run, and then replace the mounts and gateways."""
    with (
        Scene(deployment, "rolling_upgrade").outage(deployment.nodes),
        deployment.network.delay_and_loss(deployment.mounts[-1:]),
    ):
        for host in deployment.hosts.values():
            host.installation = deployment.installations / CURRENT
        for node in deployment.nodes:
            node.dwd("upgrade start", "--yes")
        retry(lambda: deployment.admin.dwd("upgrade finalize", "--yes"))
    load.stop()
    for host in deployment.mounts:
        host.dwfs("umount", host.mountpoint)
        host.mount()
    for host in deployment.gateways:
        host.kill("gateway", number=signal.SIGTERM)
        host.start_gateway()
    load.start()
