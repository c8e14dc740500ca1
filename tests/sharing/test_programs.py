"""Programs that run from one mount while another changes their files."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from tests.mount.volume import run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]
deployments = pytest.mark.parametrize(
    "deployment", ["node", pytest.param("cluster", marks=pytest.mark.long)], indirect=True
)


@contextmanager
def running_cat(path):
    shutil.copy(shutil.which("cat"), path)  # not yet flushed when it starts
    with subprocess.Popen([path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdin.write(b"x")
        assert process.stdout.read(1) == b"x"
        yield process


@deployments
def test_an_overwritten_program_never_gets_pages_of_the_new_one(two_mounts):
    here, there = (top / "cat" for top in two_mounts)
    with running_cat(here) as process:
        shutil.copyfile("/bin/sh", there)
        with pytest.raises(OSError, match="Text file busy"):
            here.read_bytes()
    assert process.returncode in {0, -signal.SIGBUS}
    wait_until(lambda: not run("cmp", here, there, check=False).returncode, "the program's handle to be released")
    assert run(here, "-c", "echo new").stdout == "new\n"


@deployments
def test_a_program_survives_new_attributes_and_replacement_by_renaming(two_mounts):
    here, there = (top / "cat" for top in two_mounts)
    with running_cat(here) as process:
        there.chmod(0o700)
        os.utime(there, (1, 1))
        assert here.read_bytes() == there.read_bytes()
        os.replace(shutil.copy("/bin/sh", two_mounts[1]), there)
        assert run(here, "-c", "echo new").stdout == "new\n"
        assert (process.communicate(b"y")[0], process.returncode) == (b"y", 0)
