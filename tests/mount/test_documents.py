"""The README and the quick start, run in order. Only example hosts, ports and absolute paths are replaced."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.harness.external import external_options, keys_below
from tests.harness.ports import free_port
from tests.harness.s3_proxy import Reply, s3_proxy
from tests.mount.documents import blocks, replaced
from tests.mount.volume import ROOT, dwd, dwfs, environment, mounts_below, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_DOCUMENT = Path("/usr/share/doc/bash/copyright")
# Unlike `set -e`, this also notices a failure on the left of &&.
_CHECK = "[ $? = 0 ] || {{ echo failed: {} >&2; exit 1; }}"


@pytest.fixture
def root(volumes):
    """A home directory with a checkout, in which nothing is left running."""
    root = volumes().root
    for name in ("dwd", "dwfs", "scripts"):
        shutil.copytree(ROOT / name, root / "clone" / name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (ROOT / "pyproject.toml", ROOT / "README.md", ROOT / "LICENSE", *ROOT.glob("*.lock")):
        shutil.copy2(path, root / "clone")  # with its time, so that the extensions stay current
    (root / "clone/.venv").symlink_to(sys.prefix)
    yield root
    for path in mounts_below(root):
        dwfs("umount", path)
    for path in list(root.rglob("dwd.sock")):
        dwd("stop", "--data", path.parent, check=False)


def shell(root, script, **variables):
    """Run lines in one shell, and return their output. Each must succeed."""
    lines = [f"{line}\n{_CHECK.format(shlex.quote(line))}" for line in script.splitlines()]
    program = "\n".join(["trap 'jobs -p | xargs -r kill; wait' EXIT", *lines])
    env = environment() | {"HOME": str(root)} | variables
    return run("bash", "-c", program, cwd=root / "clone", env=env, timeout=900).stdout


def test_the_readme(root):
    sections = blocks("README.md")
    del sections["Running the tests"], sections["Installing with pip"]  # this suite, and the next test
    del sections["Installing without a compiler"]  # tests/packaging runs it in a Debian root
    rest = f"127.0.0.1:{free_port()}"
    sections["Stopping"] = (
        "dwd user ls --json > ~/users\n" + f"cmp {_DOCUMENT} mnt/bash/copyright\n" + sections["Stopping"]
    )
    with external_options() as (_, bucket, _, database), s3_proxy() as webhook:
        webhook.fault = lambda _: Reply(200)
        replacements = {
            "dwfs gateway": f"dwfs gateway --listen {rest} --s3-listen 127.0.0.1:{free_port()}",
            "s3://files/volume1": bucket,
            "postgresql://dwfs@db.example.com/dwfs": shlex.quote(database),
            "https://hooks.example.com": webhook.endpoint,
        }
        output = shell(root, replaced("".join(sections.values()), replacements))
        assert keys_below(bucket)
    assert f"serving REST at http://{rest}" in output
    assert '"uid":1000' in (root / "users").read_text()
    assert (root / "root.key").stat().st_mode & 0o077 == 0
    assert sorted(os.listdir(root / ".local/share/dwfs/bricks")) == list("123456")
    assert mounts_below(root) == list(root.rglob("dwd.sock")) == []


@pytest.mark.long
@pytest.mark.disk
def test_installing_with_pip(root):
    """The system's packages are checked instead of installed. The real home directory keeps pip's settings."""
    script = replaced(blocks("README.md")["Installing with pip"], {"sudo apt-get install": "dpkg -s", "~": str(root)})
    shell(root, script, PYTHONPATH="", HOME=str(Path.home()), DWFS_DATA=str(root / "data"))
    assert mounts_below(root) == [str(root / "clone/mnt")]


@pytest.mark.long
def test_the_quick_start(root):
    first, *others = blocks("docs/quickstart.md").values()
    shell(root, first)
    token = ""
    for line in "".join(others).splitlines():
        host, _, command = line.partition("$ ")
        for name in ("disk1", "disk2", "mnt"):
            (root / host / name).mkdir(parents=True, exist_ok=True)
        command = re.sub(r" /(data|disk|mnt)", rf" {root}/{host}/\1", command)
        command = re.sub(r"10\.[\d.]+:7420", f"127.0.0.1:{free_port()}", command)
        output = shell(root, command.replace("TOKEN", token), PATH=f"{sys.prefix}/bin:{os.environ['PATH']}")
        if "token create" in command:
            token = output.strip()
    copy = root / "x/mnt/bash/copyright"
    wait_until(lambda: copy.exists() and copy.read_bytes() == _DOCUMENT.read_bytes(), "the second region has the file")
