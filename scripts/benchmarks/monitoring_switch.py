"""Run dwd or dwfs with monitoring that another process can switch on and off through a shared byte.

Usage: python -m scripts.benchmarks.monitoring_switch {dwd,dwfs} SWITCH_FILE ARGUMENT...
"""

import functools
import mmap
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVarTuple

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.monitoring.health import Health
from dwd.monitoring.history import History
from dwd.servers.mount.request_traces import RequestTraces
from dwd.system.runtime.durations import Durations
from dwfs.client.tracing import Tracer
from dwfs.engine.metrics_push import Reporter
from dwfs.fuse.errno_map import errno_of, fuse_handler

_Args = TypeVarTuple("_Args")


def gate_method(switch: mmap.mmap, owner: type, name: str, disabled: Callable[[], object]) -> None:
    """Replace a method with one that calls `disabled` instead while the switch is off."""
    original = getattr(owner, name)
    setattr(owner, name, lambda self, *args: original(self, *args) if switch[0] else disabled())


def gate_property(switch: mmap.mmap, owner: type, name: str) -> None:
    """Make an attribute follow the switch and ignore assignments."""
    setattr(owner, name, property(lambda _: switch[0], lambda _self, _value: None))


def run_daemon(switch: mmap.mmap) -> int:
    """Run dwd with switchable tracing, timing, health checks and history."""
    gate_property(switch, RequestTraces, "is_on")
    gate_method(switch, Durations, "add", lambda: None)
    gate_method(switch, Health, "_scan_for", list)
    gate_method(switch, History, "take", lambda: None)
    from dwd.cli.main import main  # noqa: PLC0415 - must be imported after patching

    return main()


def run_mount(switch: mmap.mmap) -> int:
    """Run dwfs with switchable metering, tracing and reporting."""
    from pyfuse3 import FUSEError  # noqa: PLC0415 - dwfs.fuse must load its shim first

    def gated(handler: Callable[[*_Args], Coroutine[None, None, object]]) -> Callable[[*_Args], Awaitable[object]]:
        monitored = fuse_handler(handler)

        async def unmonitored(*args: *_Args) -> object:
            try:
                return await handler(*args)
            except NamespaceRefusal as refusal:
                raise FUSEError(refusal.number) from None
            except DwError as error:
                raise FUSEError(errno_of(error)) from None

        @functools.wraps(handler)
        def dispatch(*args: *_Args) -> Awaitable[object]:
            return monitored(*args) if switch[0] else unmonitored(*args)

        return dispatch

    async def skip() -> None:
        pass

    setattr(sys.modules[fuse_handler.__module__], fuse_handler.__name__, gated)
    gate_property(switch, Tracer, "is_on")
    gate_method(switch, Reporter, "push_metrics", skip)
    from dwfs.cli.main import main  # noqa: PLC0415 - the handlers are decorated on import, so patch first

    return main()


if __name__ == "__main__":
    run = {"dwd": run_daemon, "dwfs": run_mount}[sys.argv.pop(1)]
    sys.exit(run(mmap.mmap(os.open(sys.argv.pop(1), os.O_RDWR), 1)))
