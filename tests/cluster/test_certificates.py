"""Real daemons renew their certificates by themselves."""

import time
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.errors import NotAMember, NotTrusted
from dwd.model.units import NS_PER_S
from dwd.system.net.join_client import request_renewal
from dwd.system.pki import certificates
from dwd.wire.peer_messages import RenewExpired
from tests.cluster.machines import Cluster, Machine
from tests.harness.time_limits import time_limit
from tests.mount.volume import wait_until

pytestmark = pytest.mark.slow

_DAY_NS: Final = 86_400 * NS_PER_S


def test_an_expired_expiring_or_future_certificate_is_renewed(clusters: Callable[[], Cluster]) -> None:
    """Covers an expired and a not yet valid certificate on a full node and on a witness."""
    cluster = clusters()
    cluster.begin(2)
    first, second = cluster.machines
    witness = cluster.machine()
    witness.witness = True
    witness.join(first.token())
    for machine, age_days in ((witness, 70), (witness, 400), (witness, -1000), (second, 100), (second, -70)):
        machine.stop()
        _issue(machine, first, time.time_ns() - age_days * _DAY_NS)
        machine.serve()
        _wait_until_renewed(machine)
        wait_until(
            lambda: all(node["connected"] for node in cluster.members()), "all nodes are connected", time_limit(30)
        )


@pytest.mark.long
def test_only_the_key_holder_of_a_member_may_renew_an_expired_certificate(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    cluster.begin(2)
    first, witness = cluster.machines[0], cluster.machine()
    witness.witness = True
    witness.join(first.token())
    _issue(witness, first, time.time_ns() - 400 * _DAY_NS)
    expired, key, authority = ((witness.data / "cluster" / n).read_bytes() for n in ("node.pem", "node.key", "ca.pem"))
    own, request = certificates.certified_pem(expired), certificates.make_request(key)

    def renew(certificate: bytes, csr: bytes) -> bytes:
        return request_renewal(first.address, own.volume, authority, RenewExpired(certificate, csr))

    assert certificates.belong_together(renew(expired, request), key)
    with pytest.raises(NotTrusted, match="not for the key"):
        renew(expired, certificates.make_request(certificates.make_key()))
    with pytest.raises(NotTrusted, match="not issued by this cluster"):
        renew(certificates.issue(certificates.make_authority(own.volume, 0), request, own.volume, own.node, 0), request)
    first.request("node remove", witness.name, "--force", "--yes")
    with pytest.raises(NotAMember):
        renew(expired, request)


def _issue(machine: Machine, issuer: Machine, issued_ns: int) -> None:
    node_dir, issuer_dir = machine.data / "cluster", issuer.data / "cluster"
    authority = certificates.CertificateAuthority(
        (issuer_dir / "ca.pem").read_bytes(), (issuer_dir / "ca.key").read_bytes()
    )
    old = certificates.certified_pem((node_dir / "node.pem").read_bytes())
    request = certificates.make_request((node_dir / "node.key").read_bytes())
    (node_dir / "node.pem").write_bytes(certificates.issue(authority, request, old.volume, old.node, issued_ns))


def _wait_until_renewed(machine: Machine) -> None:
    def days_left() -> int:
        ends_ns = certificates.certified_pem((machine.data / "cluster/node.pem").read_bytes()).ends_ns
        return round((ends_ns - time.time_ns()) / _DAY_NS)

    wait_until(lambda: days_left() == certificates.NODE_DAYS, f"{machine.name} has a new certificate", time_limit(20))
