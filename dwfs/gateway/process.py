"""The gateway process: its logging, memory settings and event loop."""

from collections.abc import Callable

import trio

from dwd.codec.buffer_pool import keep_freed_memory
from dwd.host.log_format import start_logging
from dwd.host.systemd import raise_open_file_limit
from dwfs.gateway import app
from dwfs.gateway.options import GatewayOptions
from dwfs.gateway.sessions import sole_error
from dwfs.starting import log_format_in


def run(options: GatewayOptions, ready: Callable[[bool], None]) -> None:
    """Serve until stopped. Raises DwError if the gateway cannot start."""
    keep_freed_memory()
    raise_open_file_limit()
    start_logging(log_format_in(options.data))
    try:
        trio.run(app.run, options, ready)
    except ExceptionGroup as group:
        raise sole_error(group) from None
