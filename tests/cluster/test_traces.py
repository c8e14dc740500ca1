"""Traces that run from a mount through its daemon to another node, as a trace collector receives them."""

import os
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.cluster.machines import Cluster, Machine
from tests.harness.time_limits import HANG_S, time_limit
from tests.harness.trace_collector import Collector, ReceivedSpan, collecting
from tests.mount.volume import durably, dwd, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FILES = 8
_SEGMENT = SEGMENT_BYTES_MAX


def start_two_nodes(cluster: Cluster, collector: Collector) -> tuple[Machine, Machine]:
    """Start two nodes without redundancy, so that each stores half of the segments."""
    machine = cluster.machine()
    bricks = [argument for brick in machine.bricks for argument in ("--brick", brick)]
    names = ("--name", machine.name, "--listen", machine.address, "--protection", "None")
    dwd("init", "--data", machine.data, *names, *bricks)
    _configure(machine, collector)
    machine.serve()
    second = cluster.machine()
    second.join(machine.token())
    _configure(second, collector)
    second.serve()
    cluster.wait_for_voters(2)
    wanted = ["online"] * (len(machine.bricks) + len(second.bricks))
    wait_until(
        lambda: [row["state"] for row in machine.request("brick ls")["bricks"]] == wanted,
        "each sees all bricks",
        time_limit(30),
    )
    return machine, second


def _configure(machine: Machine, collector: Collector) -> None:
    (machine.data / "dwd.toml").write_text(f'trace_endpoint = "{collector.endpoint}"\ntrace_slow_ms = 1\n')


def write_segment_files(directory: Path) -> list[Path]:
    """Write files of one segment each."""
    files = [directory / f"file{number}" for number in range(_FILES)]
    for file in files:
        file.write_bytes(os.urandom(_SEGMENT))
    return files


def complete_chain(collector: Collector, service: str, name: str, root_name: str) -> list[ReceivedSpan] | None:
    """Return the spans from a node's server span up to a mount operation, if all have arrived."""
    for span in [span for span in collector.spans if (span.service, span.name) == (service, name)]:
        chain = collector.chain(span)
        if (chain[-1].service, chain[-1].name, chain[-1].parent) == ("dwfs", root_name, b"") and span.kind == 2:
            return chain
    return None


def test_one_trace_spans_the_mount_and_a_brick_of_another_node(clusters: Callable[[], Cluster]) -> None:
    """A sampled read is one trace across three processes. A slow read is reported afterward, across two."""
    with collecting() as collector:
        cluster = clusters()
        machine, second = start_two_nodes(cluster, collector)
        files = write_segment_files(machine.mount("-o", "trace_rate=1"))
        for file in files:
            file.read_bytes()
        wait_until(
            lambda: complete_chain(collector, "dwd", "ReadShard", "read") is not None, "a trace is complete", HANG_S
        )
        chain = complete_chain(collector, "dwd", "ReadShard", "read")
        assert chain is not None
        spans = [(span.service, span.name, span.kind) for span in chain]
        assert spans == [
            ("dwd", "ReadShard", 2), ("dwd", "ReadShard", 3), ("dwd", "read shard", 1),
            ("dwd", "Read", 2), ("dwfs", "Read", 3), ("dwfs", "read", 2),
        ]  # fmt: skip
        assert len({span.trace for span in chain}) == 1
        assert [span.instance[-2:] for span in chain[:4]] == ["-2", "-1", "-1", "-1"]
        assert all(child.seconds <= parent.seconds + time_limit(0.1) for child, parent in pairwise(chain))
        assert chain[1].facts["node"] == 2

        durably(machine.path / "little")
        wait_until(lambda: complete_chain(collector, "dwd", "Batch", "fsync") is not None, "an fsync is traced", HANG_S)

        (second.mount("-o", "trace_rate=0,strictatime") / "folder").mkdir()
        _read_all(second)
        wait_until(lambda: _slow_read_is_traced(collector, second), "a slow read is reported", HANG_S)
        (machine.path / "other").mkdir()
        second.unmount()
        machine.unmount()
        follower = next(machine for machine in (machine, second) if machine is not cluster.leader())
        (follower.mount("-o", "trace_rate=1") / "third").mkdir()
        wait_until(
            lambda: complete_chain(collector, "dwd", "Forward", "mkdir") is not None, "a change is traced", HANG_S
        )
        assert not any("file" in span.name or "folder" in str(span) for span in collector.spans)
        values = dwd("metrics", "show", "--data", machine.data, "--json").stdout
        assert '"dwfs_trace_spans_total","labels":{"fate":"dropped"},"value":0.0' in values


def _read_all(machine: Machine) -> None:
    for number in range(_FILES):
        (machine.path / f"file{number}").read_bytes()


def _slow_read_is_traced(collector: Collector, machine: Machine) -> bool:
    """Return whether an unsampled read on this node's mount shares a trace with its daemon's span."""
    operations = [span for span in collector.spans if (span.service, span.name) == ("dwfs", "read")]
    local_reads = [span for span in operations if span.instance == str(machine.path)]
    traces = {span.trace for span in local_reads}
    served = [span for span in collector.spans if (span.service, span.name) == ("dwd", "Read") and span.trace in traces]
    return any(len(collector.chain(span)) == 3 for span in served)
