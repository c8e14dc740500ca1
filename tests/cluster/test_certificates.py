"""Real daemons renew their certificates by themselves."""

import time
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.units import NS_PER_S
from dwd.security.pki import certificates
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import wait_until

pytestmark = pytest.mark.slow

_DAY_NS: Final = 86_400 * NS_PER_S


def test_a_certificate_that_does_not_fit_the_time_is_renewed(clusters: Callable[[], Cluster]) -> None:
    """Of a full node: one that has ended, or that a clock made that was weeks ahead; of a witness: one that ends."""
    cluster = clusters()
    cluster.begin(2)
    first, second = cluster.machines
    witness = cluster.machine()
    witness.witness = True
    witness.join(first.token())
    for machine, age_days in ((witness, 70), (second, 100), (second, -70)):
        machine.stop()
        _issue(machine, first, time.time_ns() - age_days * _DAY_NS)
        machine.serve()
        _wait_until_renewed(machine)
        wait_until(lambda: all(node["connected"] for node in cluster.members()), "all are heard", 30)


def _issue(machine: Machine, by: Machine, made_ns: int) -> None:
    own, theirs = machine.data / "cluster", by.data / "cluster"
    authority = certificates.CertificateAuthority((theirs / "ca.pem").read_bytes(), (theirs / "ca.key").read_bytes())
    old = certificates.certified_pem((own / "node.pem").read_bytes())
    request = certificates.make_request((own / "node.key").read_bytes())
    (own / "node.pem").write_bytes(certificates.issue(authority, request, old.volume, old.node, made_ns))


def _wait_until_renewed(machine: Machine) -> None:
    def days_left() -> int:
        ends_ns = certificates.certified_pem((machine.data / "cluster/node.pem").read_bytes()).ends_ns
        return round((ends_ns - time.time_ns()) / _DAY_NS)

    wait_until(lambda: days_left() == certificates.NODE_DAYS, f"{machine.name} has a new certificate", 20)
