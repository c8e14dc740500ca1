"""Granting audited mounts, and reading the accesses that they record."""

import json
import os

from tests.gateway.harness import add_user
from tests.security.audit.harness import records
from tests.security.compliance.profiles import enable


def accesses(node, *filters):
    found = (record for record in records(node, *filters) if record["via"] == "mount")
    return [record | json.loads(record["detail"]) for record in found]


def actions(node, *filters):
    return [(record["action"], record["path"]) for record in accesses(node, *filters)]


def grant(node, name, *options):
    node.request("compliance grant", name, "--reason", "treatment", *options)


def protect(node):
    """Enable the profile, with a grant for this process."""
    doctor = add_user(node.data, "doctor", os.geteuid(), "--role", "mount")
    grant(node, "doctor")
    enable(node, "hipaa")
    return doctor
