"""The wheels build, and a short suite passes against them, on the newest Python that the dependencies support.

The interpreter and libfuse come from Debian testing. conda-forge's builds lack system calls that the daemon needs.
"""

import os
import sys

import pytest

from scripts.release.project import EXTRAS, NAME, REQUIREMENTS, locked
from tests.packaging.roots import ROOT, bootstrap, on_host, started

pytestmark = [pytest.mark.long, pytest.mark.mount]

NEWEST = "3.14"  # sqlcipher3 has no wheels for 3.15
TOOLS = ("pytest", "pytest-timeout", "pytest-trio", "pytest-xdist", "hypothesis", "boto3")
SUITE = (
    "tests/unit/cli/test_help.py",
    "tests/unit/codec",
    "tests/unit/ec",
    "tests/mount/test_files.py",
    "tests/mount/test_names.py",
    "tests/mount/test_sparse_files.py",
    "--deselect=tests/mount/test_sparse_files.py::test_fstrim_in_an_image",  # the root has no loop devices
    "tests/gateway/test_sdk.py",
    "tests/catalog/test_sql.py::test_files_match_stat",
    "tests/encryption/test_volume.py::test_no_name_or_content_is_stored_in_plaintext",
    "tests/cluster/test_three_nodes.py::test_all_mounts_see_one_namespace",
)


def download(directory):
    """Fetch the locked packages with the host's pip, which knows how to reach the index."""
    directory.mkdir()
    lock = directory / "lock"
    lock.write_text("".join(locked((ROOT / "requirements-dev.lock").read_text(), [*REQUIREMENTS, *TOOLS]).values()))
    options = ("--no-deps", "--no-build-isolation", "--python-version", NEWEST, "--dest", directory)
    on_host(sys.executable, "-m", "pip", "download", *options, "-r", lock, "-r", ROOT / "requirements-build.lock")


def test_short_suite(workspace):
    if not (pristine := os.environ.get("DWFS_TEST_TESTING_ROOT")):
        bootstrap(pristine := workspace / "testing-root", "testing")
    with started(pristine, workspace / "newest") as system:
        download(system.path / "downloads")
        (system.path / "source").mkdir()
        on_host(
            "cp",
            "-r",
            *(path for path in ROOT.glob("[!.]*") if path.name not in {"build", "mnt"}),
            system.path / "source",
        )
        system.sh(f"""
            apt-get update
            apt-get install -y --no-install-recommends -o DPkg::Options::=--force-unsafe-io \
                python{NEWEST}-venv python{NEWEST}-dev gcc libc6-dev pkgconf fuse3 iproute2 openssl procps \
                libfuse3-dev libssl-dev libxxhash-dev libzstd-dev
            export PIP_NO_INDEX=1 PIP_FIND_LINKS=/downloads
            PYTHON=python{NEWEST} /source/scripts/build --only wheels --output /dist
            python{NEWEST} -m venv /source/.venv
            cd /source
            .venv/bin/pip install --no-compile --find-links /dist/wheels '{NAME}[{",".join(EXTRAS)}]' {" ".join(TOOLS)}
            rm -r dwd dwfs
            ln -s .venv/lib/python{NEWEST}/site-packages/dw{{d,fs}} .
        """)
        done = system.sh(f"cd /source; DWFS_TEST_NO_SKIPS=1 .venv/bin/pytest --tb=short {' '.join(SUITE)}")
        print(done.stdout)  # noqa: T201 - shown with -s
        assert f"Python {NEWEST}." in done.stdout
