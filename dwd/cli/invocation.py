"""A parsed admin command, and the call that sends it to the daemon."""

from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

import attrs

from dwd.cli.admin_client import open_admin
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.reports import Report


@attrs.frozen
class Invocation:
    """A parsed admin command with its data directory and progress callback."""

    command: AnyAdminCommand
    request: Request
    data: Path
    show: Callable[[Progress], None]


Performer: TypeAlias = Callable[[Invocation], Report | Failed]


def call_daemon(invocation: Invocation) -> Report | Failed:
    """Run a command in the daemon. Raises NotRunning, Unreachable."""
    with open_admin(invocation.data) as connection:
        return connection.call(invocation.command, invocation.request, invocation.show)


def silent(_: Progress) -> None:
    """Discard progress updates."""
