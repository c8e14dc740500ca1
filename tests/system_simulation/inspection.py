"""Access to the objects of a simulated daemon, for the rules that no command shows."""

from collections.abc import Awaitable, Callable

import outcome
import trio

from dwd.daemon import group_node, node
from dwd.daemon.wiring.node import Node as Services
from tests.system_simulation.machine.scheduler import Process, Waiters, current_process

_DAEMONS: dict[Process, tuple[Services, trio.lowlevel.TrioToken]] = {}
_build_node = node.build_node


async def _build_and_record(*arguments: object) -> Services:
    services = await _build_node(*arguments)
    _DAEMONS[current_process()] = services, trio.lowlevel.current_trio_token()
    return services


def record_daemons() -> None:
    """Call this before the daemons start."""
    node.build_node = group_node.build_node = _build_and_record


def is_built(daemon: Process) -> bool:
    return daemon in _DAEMONS


def services_of(daemon: Process) -> Services:
    """Return what a daemon or group process has built. Reading and patching are safe; call methods with inside()."""
    return _DAEMONS[daemon][0]


def inside(daemon: Process, function: Callable[[Services], object | Awaitable[object]]):
    """Call a function, which may be asynchronous, in a daemon's event loop, and wait for its result."""
    (services, token), results, waiters = _DAEMONS[daemon], [], Waiters()

    async def call() -> object:
        result = function(services)
        return await result if isinstance(result, Awaitable) else result

    async def run() -> None:
        results.append(await outcome.acapture(call))
        waiters.notify()

    daemon.at_exit.append(waiters.notify)
    token.run_sync_soon(trio.lowlevel.spawn_system_task, run)  # noqa: TID251 - the daemon offers no nursery
    waiters.wait_until(lambda: results or not daemon.is_running)
    assert results, f"{daemon.name} has ended"
    return results[0].unwrap()
