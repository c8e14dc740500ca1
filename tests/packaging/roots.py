"""Minimal Debian roots, and commands that run in them."""

import contextlib
import os
import platform
import shutil
import subprocess
from pathlib import Path

import attrs
import pytest

from tests.mount.volume import run

ROOT = Path(__file__).resolve().parents[2]
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
# The first process of the namespaces. It reaps orphans, and ends them all when its input is closed.
_INIT = """
mount --bind "$1" "$1"
cd "$1"
mount -t proc proc proc
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fuse /dev/fd /dev/std* dev
chmod 666 dev/fuse  # as udev does
mkdir -m 1777 dev/shm
pivot_root . mnt
hash -r
umount --lazy /mnt
echo ready
cat
exit
"""


def on_host(*argv, check=True, **variables):
    """Run a slow command with the host's package settings, but without the tests' Python path."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment["PATH"] += ":/usr/sbin"
    return run(*argv, check=check, env=environment | variables, cwd=Path("/"), timeout=1800)


def bootstrap(path, suite=None):
    """Create a root from the mirror that the host uses, by default of the host's release."""
    if os.geteuid() != 0 or not shutil.which("debootstrap", path=_ENVIRONMENT["PATH"]):
        pytest.skip("needs root and debootstrap; run scripts/setup --long-tests")
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {own}")
    on_host("debootstrap", "--variant=minbase", suite or own, path, *on_host(*query).stdout.split()[:1])


@attrs.frozen
class System:
    """A root with its own mounts and processes."""

    path: Path
    init: int

    def sh(self, script, *, user="root", check=True, offline=False):
        """Run shell commands until one fails."""
        enter = ["nsenter", "--target", self.init, "--mount", "--pid", *(["unshare", "--net"] if offline else [])]
        shell = ["runuser", "-u", user, "--", "bash", "-euo", "pipefail", "-c", f"cd\n{script}"]
        return run(*enter, *shell, check=check, env=_ENVIRONMENT, timeout=1800)


@contextlib.contextmanager
def started(pristine, path):
    """Run a copy of a root. Afterwards, none of its processes or mounts remains."""
    on_host("cp", "-a", pristine, path)
    for name in ("hosts", "resolv.conf"):
        shutil.copy(f"/etc/{name}", path / "etc")
    settings = on_host("apt-config", "dump", "--no-empty", "Acquire").stdout.splitlines(keepends=True)
    (path / "etc/apt/apt.conf.d/host").write_text("".join(line for line in settings if "IndexTargets" not in line))
    argv = ["unshare", "--mount", "--pid", "--kill-child", "bash", "-ec", _INIT, "init", path]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=_ENVIRONMENT) as process:
        assert process.stdout.readline() == b"ready\n"
        yield System(path, int(on_host("pgrep", "--parent", process.pid).stdout))
