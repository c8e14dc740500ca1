"""Admin commands for metadata checkpoints and offline recovery."""

from typing import Final

from dwd.wire.admin.command import AnyAdminCommand

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = ()
