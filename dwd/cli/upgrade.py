"""The upgrade commands that run in the command line's process."""

from collections.abc import Mapping
from typing import Final

from dwd.cli.invocation import Performer

PERFORMED_HERE: Final[Mapping[str, Performer]] = {}
