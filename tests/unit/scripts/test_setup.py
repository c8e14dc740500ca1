"""Tests of what scripts/setup and scripts/run install. Stubs replace the installers and the commands."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.unit.scripts.lock_files import BUILD, DEVELOPMENT, LOCKS, ROOT, RUNTIME, pins

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
C_FILES = ("dwfs/fuse/_shim.c", "dwd/system/native/checksum.h")

# Logs each pip command with the contents of its requirements file, and reports that pyfuse3 is not installed.
PYTHON = """#!/bin/sh
case "$*" in
    *"import pyfuse3"*) exit 1 ;;
    "-m venv --without-pip "*) mkdir -p "$4/bin" && cp "$0" "$4/bin/python" ;;
    "scripts/extensions.py build") touch extensions-built ;;
    "-m pip "*)
        echo "pip $*" >>pip.log
        for argument; do
            case "$argument" in *.lock) grep == "$argument" >>pip.log ;; esac
        done
        case "$*" in *" -e .") touch dwfs/fuse/_shim.stub.so dwd/system/native/_native.stub.so ;; esac
        [ ! -e pip-fails ]
        ;;
esac
"""


def names(requirements: list[str]) -> set[str]:
    """Return the package names in a list of requirements."""
    return {re.split(r"[^\w.-]", requirement)[0] for requirement in requirements}


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a copy of the scripts and locks with an empty stub environment."""
    root = tmp_path.resolve() / "checkout"
    for directory in ("scripts", "stubs", ".venv/bin", "dwfs/fuse", "dwd/system/native"):
        (root / directory).mkdir(parents=True)
    for name in ("scripts/setup", "scripts/run", "scripts/test", "pyproject.toml", *C_FILES, *LOCKS):
        shutil.copy(ROOT / name, root / name)
    stubs = {
        ".venv/bin/python": PYTHON,
        ".venv/bin/dwfs": "#!/bin/sh\n",
        ".venv/bin/dwd": "#!/bin/sh\n",
        "stubs/id": "#!/bin/sh\necho 1000\n",  # not root, so /sbin is not modified
        "stubs/sudo": "#!/bin/sh\n",
        "stubs/apt-get": "#!/bin/sh\n",
        "stubs/micromamba": "#!/bin/sh\n",
    }
    for name, text in stubs.items():
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    (root / ".venv/made-at").write_text(f"{root}\n")
    return root


def installed_by(checkout: Path, script: str, *arguments: str, status: int = 0) -> dict[str, str]:
    """Run a script and return the packages that it passed to pip."""
    log = checkout / "pip.log"
    log.write_text("")
    environment = os.environ | {"PATH": f"{checkout / 'stubs'}:{os.environ['PATH']}"}
    argv = [checkout / "scripts" / script, *arguments]
    done = subprocess.run(argv, cwd=checkout, env=environment, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == status, done.stderr
    for command in re.findall(r"^pip .*", log.read_text(), re.MULTILINE):
        assert "--no-deps" in command
        assert "--require-hashes" in command or command.endswith((" -e .", ".whl"))
    return pins(log.read_text())


def test_locks_match_the_project() -> None:
    """The runtime lock has no development tool, and the locks agree on the versions that they share."""
    tools = names(PROJECT["optional-dependencies"]["dev"])
    assert names(PROJECT["dependencies"]) <= RUNTIME.keys()
    assert tools <= DEVELOPMENT.keys()
    assert tools.isdisjoint(RUNTIME | BUILD)
    assert RUNTIME.items() <= DEVELOPMENT.items()
    assert all(DEVELOPMENT.get(name, version) == version for name, version in BUILD.items())


@pytest.mark.parametrize("lock", LOCKS)
def test_locks_have_hashes_and_no_index(lock: str) -> None:
    """Every entry has a hash, and no lock depends on the package index that generated it."""
    text = (ROOT / lock).read_text()
    assert len(re.findall(r"^\S+==\S+ \\\n +--hash=sha256:", text, re.MULTILINE)) == len(pins(text))
    assert not re.search(r"://|^-", text, re.MULTILINE)


@pytest.mark.parametrize("script", ["run", "setup"])
def test_no_development_dependency_is_installed(checkout: Path, script: str) -> None:
    """scripts/run and plain scripts/setup install only the runtime and build dependencies, and only once."""
    installed = installed_by(checkout, script)
    assert installed == RUNTIME | BUILD
    assert names(PROJECT["optional-dependencies"]["dev"]).isdisjoint(installed)
    assert installed_by(checkout, script) == {}


@pytest.mark.parametrize("option", ["--dev", "--tests"])
@pytest.mark.parametrize("after_plain_setup", [False, True])
def test_development_dependencies_are_added_once(checkout: Path, option: str, after_plain_setup: bool) -> None:
    """A later plain setup neither undoes nor repeats the installation."""
    if after_plain_setup:
        installed_by(checkout, "setup")
    assert installed_by(checkout, "setup", option) == DEVELOPMENT | BUILD
    assert installed_by(checkout, "setup") == {}
    assert installed_by(checkout, "setup", option) == {}


@pytest.mark.parametrize("arguments", [(), ("--long",)])
def test_only_the_long_suite_installs_its_programs(checkout: Path, arguments: tuple[str, ...], monkeypatch) -> None:
    """A shell function hides the programs, which this machine may have."""
    for name in ("sudo", "micromamba"):
        (checkout / "stubs" / name).write_text('#!/bin/sh\necho "$*" >>installers.log\n')
    hidden = "fio|restic|debootstrap|buildah|podman|runc|helm|kube-apiserver|etcd|actionlint"
    monkeypatch.setenv("BASH_FUNC_command%%", f'() {{ [[ ! $2 =~ ^({hidden})$ ]] && builtin command "$@"; }}')
    monkeypatch.delenv("DWFS_TEST_LONG", raising=False)
    installed_by(checkout, "test", *arguments)
    installed = set((checkout / "installers.log").read_text().split())
    long = {"debootstrap", "buildah", "podman", "runc", "kubernetes-helm", "kubernetes-server", "etcd", "actionlint"}
    assert {"fio", "restic"} <= installed
    assert installed & long == (long if arguments else set())


def test_a_changed_lock_is_installed_again(checkout: Path) -> None:
    """A change to the development lock affects only --dev."""
    installed_by(checkout, "setup", "--dev")
    with (checkout / "requirements-dev.lock").open("a") as lock:
        lock.write("added==1\n")
    assert installed_by(checkout, "setup") == {}
    assert "added" in installed_by(checkout, "setup", "--dev")


def test_a_changed_or_missing_extension_is_compiled_again(checkout: Path) -> None:
    installed_by(checkout, "setup")
    for name in C_FILES:
        (checkout / name).write_text("changed")
        assert installed_by(checkout, "setup")
    (checkout / "dwd/system/native/_native.stub.so").unlink()
    assert installed_by(checkout, "setup")


def test_the_headers_that_the_extensions_need_are_installed(checkout: Path) -> None:
    (checkout / "stubs/sudo").write_text('#!/bin/sh\necho "$*" >>installers.log\n')
    (checkout / "stubs/pkg-config").symlink_to("/bin/false")
    installed_by(checkout, "run")
    assert "libfuse3-dev libssl-dev libxxhash-dev libzstd-dev" in (checkout / "installers.log").read_text()


def test_a_failed_installation_is_retried(checkout: Path) -> None:
    """A pip failure fails the script and is not recorded as an installation."""
    (checkout / "pip-fails").touch()
    installed_by(checkout, "setup", status=1)
    (checkout / "pip-fails").unlink()
    assert installed_by(checkout, "setup") == RUNTIME | BUILD


def test_a_linked_environment_is_not_modified(checkout: Path) -> None:
    """A .venv that links to another checkout's environment is used as it is."""
    shared = (checkout / ".venv").rename(checkout.parent / ".venv")
    (shared / "made-at").write_text(f"{checkout.parent}\n")
    (checkout / ".venv").symlink_to(shared)
    assert installed_by(checkout, "setup", "--dev") == {}
    assert (checkout / "extensions-built").exists()
    assert sorted(path.name for path in shared.iterdir()) == ["bin", "made-at"]
