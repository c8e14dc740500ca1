"""Shorten housekeeping timers in the daemons that tests start.

Python imports this module at startup when its directory is on PYTHONPATH, which `tests.mount.volume.environment`
arranges in the default run. The long run uses the real values. Each constant is replaced right after its module has
been executed; a constant that no longer exists makes the import fail.

List only timers that decide when background work starts, never leases or timeouts that correctness depends on.
"""

import sys
from importlib.machinery import PathFinder

SECONDS = {
    "dwd.daemon.recovery.checkpointing._EARLY_S_MIN": 0.3,
    "dwd.storage.maintenance.unreferenced_shards.GRACE_S": 4.0,
    "dwd.storage.maintenance.gc._LEFTOVER_RETRY_S": 2.0,
    "dwd.storage.maintenance.healing._POLL_S": 3.0,
    "dwd.storage.maintenance.healing._RETRY_S": 2.0,
}
_MODULES = {name.rpartition(".")[0] for name in SECONDS}


def _override(module):
    for name, seconds in SECONDS.items():
        owner, _, constant = name.rpartition(".")
        if owner == module.__name__:
            if not hasattr(module, constant):
                raise ImportError(f"{__file__} overrides {name}, which does not exist")
            setattr(module, constant, seconds)


class _Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target) if name in _MODULES else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_override(module):
                execute(module)
                _override(module)

            spec.loader.exec_module = execute_and_override
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder)
