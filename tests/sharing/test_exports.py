"""The configurations of docs/guides/exports.md. Each server has a private network and private state directories."""

import os
import re
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.mount.volume import ROOT, run, wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.skipif(
        not all(map(shutil.which, ("smbd", "smbclient", "ganesha.nfsd", "nfs-cp"))), reason="run scripts/setup --tests"
    ),
]
_ISOLATE = """
set -e
ip link set lo up
for directory in /run /var/lib/samba /var/cache/samba /var/lib/nfs /var/log; do mount -t tmpfs none $directory; done
mkdir /var/lib/samba/private /var/log/samba /run/samba /run/ganesha
echo isolated
exec >&2
"""


@pytest.fixture(scope="module")
def other_mount(shared):
    shared.path.chmod(0o777)
    return shared.mount(at="second")


def configuration(language, exported):
    guide = (ROOT / "docs/guides/exports.md").read_text()
    block = re.search(f"```{language}\n(.*?)```", guide, re.DOTALL)[1]
    return block.replace("/mnt/dwfs", str(exported)).replace("192.0.2.0/24", "127.0.0.1")


@contextmanager
def server(exported, script):
    """Run a server, and yield the command prefix that enters its namespaces."""
    unshare = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")
    command = [*unshare, "sh", "-c", _ISOLATE + script, exported]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"isolated\n"
            yield ("nsenter", "--net", "--mount", "--target", process.pid)
        finally:
            process.kill()


def test_samba_shares_files_with_other_mounts(shared, other_mount, tmp_path):
    config, local = tmp_path / "smb.conf", tmp_path / "local"
    config.write_text("[global]\ninterfaces = lo\nload printers = no\n" + configuration("ini", shared.path))
    script = f"printf 'pw\\npw\\n' | smbpasswd -c {config} -s -a root; smbd -F --debug-stdout -s {config}"
    with server(shared.path, script) as enter:
        client = (*enter, "smbclient", "-s", config, "-U", "root%pw", "//127.0.0.1/dwfs", "-c")
        wait_until(lambda: not run(*client, "ls", check=False).returncode, "Samba serves")
        local.write_bytes(os.urandom(3 << 20))
        run(*client, f"mkdir smb; put {local} smb/draft; rename smb/draft smb/Résumé")
        assert (other_mount / "smb/Résumé").read_bytes() == local.read_bytes()
        (other_mount / "smb/Résumé").write_bytes(b"changed elsewhere")
        run(*client, f"get smb/Résumé {local}; deltree smb")
        assert local.read_bytes() == b"changed elsewhere"
        assert not (other_mount / "smb").exists()


def test_ganesha_shares_files_with_other_mounts(shared, other_mount, tmp_path):
    config, local, url = tmp_path / "ganesha.conf", tmp_path / "local", "nfs://127.0.0.1/dwfs/{}?version=4".format
    config.write_text("NFSv4 { Graceless = true; }\n" + configuration("text", shared.path))
    with server(shared.path, f"ganesha.nfsd -F -L STDERR -f {config}") as enter:
        wait_until(lambda: not run(*enter, "nfs-ls", url(""), check=False).returncode, "Ganesha serves")
        local.write_bytes(os.urandom(3000))  # libnfs 4 cannot encode a larger NFSv4 write
        run(*enter, "nfs-cp", local, url("nfs"))
        assert (other_mount / "nfs").read_bytes() == local.read_bytes()
        for text in (os.urandom(1 << 20).hex(), "changed elsewhere"):
            (other_mount / "nfs").write_text(text)
            assert run(*enter, "nfs-cat", url("nfs")).stdout == text
        (other_mount / "nfs").rename(other_mount / "renamed")
        assert run(*enter, "nfs-ls", url("")).stdout.split()[-1:] == ["renamed"]
