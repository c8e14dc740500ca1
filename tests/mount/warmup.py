"""A check of `dwfs warmup` for any kind of mount."""

import json
import os

from dwd.model.units import MIB
from dwfs.cli.diagnostics_client import located, query_mount
from tests.mount.volume import durably, dwfs


def warm(*arguments):
    return json.loads(dwfs("warmup", "--json", *arguments, check=False).stdout)


def counters(path):
    return query_mount(located(str(path))[0]).counters


def write_tree(top):
    """No write is small enough to be inline, because the daemon soon moves such data to a segment."""
    (top / "sub").mkdir(parents=True, exist_ok=True)
    files = {"small": os.urandom(300_000), "sub/small": os.urandom(400_000), "large": os.urandom(9 * MIB + 77)}
    for name, content in files.items():
        durably(top / name, content)
    return files


def assert_hits(top, files):
    assert all((top / name).read_bytes() == content for name, content in files.items())
    after = counters(top)
    assert after.disk_hits >= len(files)
    assert (after.disk_misses, after.disk_errors) == (0, 0)


def check_warmup(source, tmp_path, *arguments, below="", settle=lambda _: None):
    """Warm a new mount on which `source` is `below`; remount it, before and after a rewrite that keeps the mtime."""
    path, files = tmp_path / "warm", write_tree(source)
    path.mkdir()
    for step in ("warm", "read", "changed"):
        dwfs("mount", *arguments, "--cache-dir", tmp_path / "cache", path)
        try:
            settle(files)
            if step == "warm":
                report = warm(path / below)
                assert report["fetched_bytes"] == report["cached_bytes"] == sum(map(len, files.values())), report
            elif step == "read":
                assert_hits(path / below, files)
            else:
                assert all((path / below / name).read_bytes() == content for name, content in files.items())
                assert counters(path).disk_hits, "the unchanged chunks are still cached"
        finally:
            dwfs("umount", path)
        for name in files if step == "read" else ():
            before, files[name] = (source / name).stat(), b"new" + files[name][3:]
            with (source / name).open("r+b") as file:
                file.write(b"new")
            os.utime(source / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    (cache,) = (tmp_path / "cache").iterdir()
    assert files["large"][100:116] not in cache.read_bytes()
