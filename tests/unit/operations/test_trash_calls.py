"""The calls of the trash commands to other groups."""

from unittest.mock import AsyncMock, Mock

from dwd.operations.trash.commands import TrashCommands
from dwd.statemachine.schema import keys
from dwd.wire.admin.protocol import CALL_BYTES_MAX, encode_call
from dwd.wire.admin.trash import GROUP_TRASH


async def test_calls_about_a_large_trash_fit_in_a_frame():
    commands = Mock(_request=AsyncMock(return_value=Mock(names={})), _groups=lambda: [1])
    items = [Mock(group=1, key=keys.removal(1, 2, 3, 4))] * 2000
    await TrashCommands._purge(commands, items, items)
    await TrashCommands._name(commands, [1 << 62] * 2000, Mock())
    requests = [call.args[1] for call in commands._request.call_args_list]
    assert sum(len(request.purge + request.hide + request.directories) for request in requests) == 6000
    assert max(len(encode_call(GROUP_TRASH, request)) for request in requests) <= CALL_BYTES_MAX
