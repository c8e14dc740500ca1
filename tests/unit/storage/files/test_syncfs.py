"""syncfs waits for the regions that a realm's level requires."""

from unittest.mock import Mock

import pytest

from dwd.model.errors import Unreachable
from dwd.storage.files.api import FileApi
from dwd.wire.messages import ALL_INODES
from tests.unit.fixtures.lone_hooks import ignore
from tests.unit.geo.replication.lost_secondary import secondary_lost
from tests.unit.statemachine.geo.sites import ship


async def _syncfs(quorum):
    metadata, pending = Mock(state=quorum.state), Mock()
    FileApi(metadata, Mock(), Mock(), Mock(), Mock(), quorum, check_log_space=ignore).sync(ALL_INODES, pending)
    await pending.start.call_args.args[0]
    assert metadata.when_durable.called


async def test_syncfs_fails_while_a_failover_could_undo_a_visible_change(autojump_clock):
    async with secondary_lost() as (world, _):
        primary, other, _ = world.regions.values()
        assert await primary.make(b"confirmed")
        await _syncfs(primary.levels)
        world.lost = {primary.site.region}
        assert not await primary.make(b"unconfirmed")
        with pytest.raises(Unreachable, match="not confirmed"):
            await _syncfs(primary.levels)
        ship(other.site, primary.site)
        with pytest.raises(Unreachable, match="another region"):
            await _syncfs(primary.levels)
