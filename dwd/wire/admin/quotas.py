"""Admin commands for directory quotas."""

from typing import Final

COMMANDS: Final = ()
