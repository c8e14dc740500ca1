"""Changing the protection of files on a test node."""

from dwd.wire.admin.protection import ProtectReport, ProtectRequest
from tests.unit.fixtures.admin_node import AdminNode


async def protect(admin: AdminNode, path: str, mode: str = "", **options: bool) -> ProtectReport:
    """Send a `protect` request through the admin protocol."""
    return await admin.request(ProtectReport, "protect", ProtectRequest(path=path, mode=mode, **options))
