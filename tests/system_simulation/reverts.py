"""Earlier fixes that a run can undo in memory, to show that the seeds find such bugs."""

import sys
from importlib.machinery import PathFinder, SourceFileLoader

from tests.system_simulation.plan import Plan

# Each is named after the commit of the fix, and has the module, today's text, and the text that brings the bug back.
REVERTS: dict[str, tuple[tuple[str, str, str], ...]] = {
    "5856b1d9": (  # a relayed mount stays with a replica that hangs
        ("dwd.partitions.groups", "await self._until_replaceable(group, node)", "await trio.sleep_forever()"),
    ),
    "061c1759": (  # a region stays with a silent node of another region
        ("dwd.geo.io.region_links", 'nursery.start_soon(run_loop, "region-probe", self._leave_silent_node)', "pass"),
    ),
    "ef501d93": (  # the inventory of a brick ends at the first segment that is being written, and is not repeated
        (
            "dwd.storage.maintenance.presence",
            "in run.bitmaps.items():",
            "in run.bitmaps.items() if all(run.number * RUN_IDS < s for s in self._segments.in_flight) else ():",
        ),
        ("dwd.daemon.wiring.replicas", "healer.relist()", "pass"),
    ),
    "f3990373": (  # repairs that were deferred in an earlier term are never retried
        ("dwd.storage.maintenance.read_repair", "await self._report_again(0, list(self._deferred))", "pass"),
    ),
    "f9ceb298": (  # a brick's grace period restarts when the cause of its outage changes
        (
            "dwd.storage.bricks.bricks",
            "entry.state.since if stays_offline else trio.current_time()",
            "trio.current_time()",
        ),
    ),
    "4b800683": (  # fsync does not wait for a change that other regions have not confirmed
        ("dwd.storage.files.api", "await self._quorum.confirm(number)", "pass"),
    ),
    "7a7b5637": (  # a forwarded change runs again after its mount reconnects
        ("dwd.geo.replication.remote_sessions", "import find_resumable, find_session", "import find_session"),
        ("dwd.geo.replication.remote_sessions", "find_resumable(state, session)", "find_session(state, session)"),
        ("dwd.geo.replication.resent_changes", "return request < self._first_new.get(session, 0)", "return False"),
    ),
    "144ac872": (  # a learner that lacks the log becomes a voter
        ("dwd.cluster.membership_plan", "_is_ready(id_, view) and view.has_caught_up(id_)", "_is_ready(id_, view)"),
    ),
}


def can_notice(plan: Plan, name: str) -> bool:
    """Return whether a plan has the deployment and a fault that the bug needs. Its targets and timing remain random."""

    def has(*kinds: str, seconds: float = 0.0, after: float = 0.0) -> bool:
        return any(step.kind in kinds and step.seconds >= seconds and step.at >= after for step in plan.steps)

    is_cluster, is_busy = plan.topology == "three", len(plan.mounts) > 2
    is_striped = is_cluster and plan.protection == "4+2"  # over all bricks
    has_only_clients = all("client-only" in options for options in plan.mounts)
    is_isolated = plan.is_serial and len(plan.steps) < 3  # other steps could excuse a failure or repair the damage
    return {
        "5856b1d9": is_cluster and is_isolated and has_only_clients and has("pause group", seconds=35),
        "061c1759": plan.region_sizes == (3, 3, 1) and is_isolated and is_busy and has("pause", seconds=35),
        "ef501d93": is_striped and is_busy and is_isolated and has("lost disk", after=20),
        "f3990373": is_striped and has("damaged shards"),
        "f9ceb298": plan.is_serial and has("flapping disk"),
        "4b800683": plan.region_sizes == (1, 1, 1) and is_busy and has("isolate region", seconds=28),
        "7a7b5637": plan.region_sizes == (1, 1, 1) and is_busy and not plan.is_serial and has("kill", "kill region"),
        "144ac872": has("add node") and has("kill", "crash host"),
    }[name]


def revert(name: str) -> None:
    """Change the modules as they are imported."""

    class Loader(SourceFileLoader):
        def get_code(self, module: str):
            source = self.get_source(module)
            for _, fixed, broken in (edit for edit in REVERTS[name] if edit[0] == module):
                assert source.count(fixed) == 1, f"{module} no longer has the text of {name} exactly once"
                source = source.replace(fixed, broken)
            return compile(source, self.path, "exec")

    class Finder:
        @staticmethod
        def find_spec(module: str, path: list[str] | None, _target: object = None):
            if all(edit[0] != module for edit in REVERTS[name]):
                return None
            spec = PathFinder.find_spec(module, path)
            spec.loader = Loader(module, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder)
