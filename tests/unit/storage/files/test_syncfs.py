"""syncfs waits for the regions that a realm's level requires."""

from unittest.mock import AsyncMock, Mock

import pytest

from dwd.model.errors import Unreachable
from dwd.storage.files.api import FileApi
from dwd.wire.messages import ALL_INODES
from tests.unit.fixtures.lone_hooks import ignore


async def test_syncfs_finishes_only_once_the_other_regions_confirm_all_changes():
    metadata, pending, quorum = Mock(), Mock(), Mock(confirm_all=AsyncMock(side_effect=[Unreachable("lost"), None]))
    api = FileApi(metadata, Mock(), Mock(), Mock(), Mock(), quorum, check_log_space=ignore)
    api.sync(ALL_INODES, pending)
    with pytest.raises(Unreachable):
        await pending.start.call_args.args[0]
    assert not metadata.when_durable.called
    api.sync(ALL_INODES, pending)
    await pending.start.call_args.args[0]
    assert metadata.when_durable.called
