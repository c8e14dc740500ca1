"""Admin commands for backups."""

from typing import Final

from dwd.wire.admin.command import AnyAdminCommand

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = ()
