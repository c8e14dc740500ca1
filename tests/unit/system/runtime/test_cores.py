"""The cores that a process may use."""

import os

from dwd.system.runtime.cores import usable_cores


def test_the_lowest_quota_above_a_process_limits_its_cores(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    assert usable_cores(tmp_path / "without proc") == 64
    for name, text in (
        ("proc/self/cgroup", "0::/pod/container\n"),
        ("sys/fs/cgroup/pod/cpu.max", "250000 100000\n"),
        ("sys/fs/cgroup/pod/container/cpu.max", "max 100000\n"),
    ):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == 3
