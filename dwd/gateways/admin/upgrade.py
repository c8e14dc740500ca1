"""Handlers for the upgrade commands."""

from dwd.gateways.admin.server import BoundAdminCommand, ShowProgress, serve_verb
from dwd.upgrade.finalize import Upgrade
from dwd.wire.admin.upgrade import (
    UPGRADE_FINALIZE,
    UPGRADE_STATUS,
    UpgradeFinalizeRequest,
    UpgradeReport,
    UpgradeStatusRequest,
)


def served_upgrade(upgrade: Upgrade) -> list[BoundAdminCommand]:
    """Return the handlers. They run on the receiving node, because the leader may run a release that lacks them."""

    async def status(_: UpgradeStatusRequest, __: ShowProgress) -> UpgradeReport:
        return upgrade.status()

    async def finalize(request: UpgradeFinalizeRequest, _: ShowProgress) -> UpgradeReport:
        return await upgrade.finalize(dry_run=request.dry_run)

    return [serve_verb(UPGRADE_STATUS, status), serve_verb(UPGRADE_FINALIZE, finalize)]
