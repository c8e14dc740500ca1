"""A CA rotation waits for the connections of group processes."""

from unittest.mock import Mock

import pytest
import trio

from dwd.model.errors import Unreachable
from dwd.partitions.groups import Groups
from tests.unit.fixtures.lone_hooks import proceed


@pytest.mark.parametrize(("state", "expected"), [(b"new", True), (b"old", False), ("hung", False), ("exited", True)])
async def test_a_group_process_must_confirm_its_certificates_unless_it_has_exited(state, expected, autojump_clock):
    async def run_command(*_, node):
        if state == "exited":
            raise Unreachable("connection refused")
        if state == "hung":
            await trio.sleep_forever()
        return Mock(certificates=state)

    groups = Groups(1, Mock(), Mock(), Mock(), upload_checkpoint=proceed)
    groups.placements, groups.run_command = lambda: {1: Mock(running=(1,))}, run_command
    assert await groups.use_certificates(b"new") is expected
