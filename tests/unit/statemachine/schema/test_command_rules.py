"""Every log command has a lease rule and a replication rule."""

from typing import get_args

import attrs
import pytest

from dwd.statemachine.schema.command_rules import RULES, checked_rules
from dwd.statemachine.schema.commands import Operation, PutBrick, SetXattr, StoreData
from dwd.wire.messages import Mutation


@pytest.mark.parametrize("command", get_args(Operation), ids=lambda command: command.__name__)
def test_a_command_without_a_rule_is_refused(command):
    with pytest.raises(TypeError, match=f"exactly one entry.*: {command.__name__}$"):
        checked_rules(rule for rule in RULES.values() if rule.command is not command)


def test_a_second_rule_is_refused():
    with pytest.raises(TypeError, match=r"exactly one entry.*SetXattr"):
        checked_rules([*RULES.values(), RULES[SetXattr]])


def test_a_replicated_command_must_fit_the_outbox():
    rules = {**RULES, PutBrick: attrs.evolve(RULES[PutBrick], replicated=True)}
    with pytest.raises(TypeError, match="Shippable: PutBrick"):
        checked_rules(rules.values())


def test_a_command_from_a_mount_is_not_classified_as_internal():
    """Only commands that change no file may skip leases. Those that regions refuse may also skip replication."""
    from_mounts = [RULES[command] for command in (*get_args(Mutation), StoreData)]
    no_files = {"TakeNumbers", "TakeLease", "ReturnLeases", "ReleaseUnnamed", "RenewLocks", "ReserveSpace"}
    no_files |= {"ShareDirectory", "ReserveName"}
    refused_with_regions = {"CloneRange", "RemovePartitionRoot", "RemovePartitionStub"}
    assert {rule.command.__name__ for rule in from_mounts if rule.touches is RULES[PutBrick].touches} == no_files
    assert {rule.command.__name__ for rule in from_mounts if not rule.replicated} == (
        no_files - {"ReleaseUnnamed"}
    ) | refused_with_regions | {
        "PutLocks",
        "ReclaimLease",
        *("UnlinkBy", "RemoveDirectoryBy"),  # replicated without the actor
    }
