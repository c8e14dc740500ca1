"""Admin commands for recovery drills and runbooks."""

from typing import Final

from dwd.wire.admin.command import AnyAdminCommand

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = ()
