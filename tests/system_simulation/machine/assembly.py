"""The installation of the simulated machine in this interpreter, which cannot be undone.

It must precede every import of trio and of the product, because they bind names such as `monotonic` when imported.
"""

import gc
import importlib
import logging
import pkgutil
import sys

from tests.system_simulation.machine import (
    clocks,
    disks,
    entropy,
    native,
    polling,
    processes,
    sockets,
    threads,
    tls,
)
from tests.system_simulation.machine.scheduler import SCHEDULER

# All runs import the same modules beforehand. These need a kernel, other programs or optional libraries.
_UNUSED = (
    *("dwd.container", "dwd.services", "dwd.security.cve", "dwd.catalog.io.child", "dwd.cli.cve", "dwd.__main__"),
    *("dwfs.bench", "dwfs.cli", "dwfs.csi", "dwfs.gateway", "dwfs.sdk", "dwfs.__main__"),
)
_PROCESS_STATE = {
    "dwd.storage.metastore.keyring": {"_keys": dict},
    "dwd.storage.metastore.sqlite_file": {"_open_stores": dict, "_pinned": list},
    "dwd.system.runtime.delays:DELAYS": {"_in_progress": dict},
    "dwfs.engine.kernel_notify:NOTICES": {"_running": dict, "is_ended": bool},
}


def install() -> None:
    assert "trio" not in sys.modules, "the simulation needs an interpreter of its own"
    assert not sys.flags.hash_randomization, "the order of sets needs PYTHONHASHSEED=0"
    for part in (clocks, threads, entropy, sockets, polling, tls, disks):
        part.install()
    _install_in_trio()
    native.install()
    _install_in_product()
    importlib.import_module("tests.system_simulation.machine.fuse").install()
    for package in ("dwd", "dwfs"):
        _import_all(package)
    processes.install()
    for owner, names in _PROCESS_STATE.items():
        variables = vars(pkgutil.resolve_name(owner))
        for name, factory in names.items():
            assert isinstance(variables[name], factory)
            SCHEDULER.process_globals.append((variables, name, factory))
    entropy.fix_hashes(("dwd", "dwfs"))
    gc.freeze()
    gc.freeze = gc.enable = gc.collect = lambda *_: None  # the scheduler decides when to collect


def _install_in_trio() -> None:
    import trio

    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run.perf_counter = clocks.monotonic
    trio.lowlevel.Task.__hash__ = lambda task: task._counter
    trio.lowlevel.start_thread_soon = trio._threads.start_thread_soon = threads.start_worker


def _install_in_product() -> None:
    """Replace what would change the real process, or read the real host."""
    from dwd.codec import buffer_pool
    from dwd.system.host import devices, log_format, procfs

    def device(_: object, number: int) -> devices.Device:
        return devices.Device(disks.number_of(number), disks.number_of(number), f"disk {disks.number_of(number)}")

    devices._cached = device
    devices._BLOCK_DEVICES = devices.Path("/nonexistent")  # the traffic of real disks differs between runs
    procfs.lineage = lambda thread: [thread]
    buffer_pool.give_back_freed_memory = lambda: None
    log_format.start_logging = log_format.prefix_messages = lambda _: None
    logging.getLogger().setLevel(logging.INFO)


def _import_all(name: str) -> None:
    module = importlib.import_module(name)
    for found in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
        if not found.name.startswith(_UNUSED):
            _import_all(found.name)
