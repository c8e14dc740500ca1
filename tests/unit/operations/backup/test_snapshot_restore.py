"""Failures during the restore of a snapshot."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.model.errors import Unreachable
from dwd.operations.backup.snapshot_restore import TreeRestorer


def test_a_failed_copy_is_raised_as_itself_because_an_exception_group_would_stop_the_daemon():
    root = SimpleNamespace(number=1)
    entry = SimpleNamespace(name=b"file", inode=SimpleNamespace(is_directory=False, links=1))
    query = AsyncMock(side_effect=[([entry], True), Unreachable("the replica closed the connection")])
    with pytest.raises(Unreachable):
        trio.run(TreeRestorer(query, None, None, True, print).restore, [root], [], root, b"")
