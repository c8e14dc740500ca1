"""The directory of wheels, and the environment that is installed from it."""

import shutil
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts.release.project import EXTRAS, NAME, PROJECT, REQUIREMENTS, ROOT, BuildFailed, locked, run, write


class Builder:
    """A temporary environment with pip and the locked build tools."""

    def __init__(self, work: Path) -> None:
        self._work = work
        run(sys.executable, "-m", "venv", work / "builder")
        self._pip("install", "--no-deps", "--no-compile", "--require-hashes", "-r", ROOT / "requirements-build.lock")

    def _pip(self, *arguments: object) -> None:
        flags = f"{sysconfig.get_config_var('CFLAGS')} -g0"  # debug information is slow to generate
        run(
            self._work / "builder/bin/python",
            "-m",
            "pip",
            "--disable-pip-version-check",
            "--no-input",
            *arguments,
            CFLAGS=flags,
        )

    def wheel(self, wheels: Path, *sources: object) -> None:
        """Download or build wheels, without their dependencies."""
        self._pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", wheels, *sources)

    def dependencies(self, wheels: Path, earlier: Path | None) -> None:
        """Add the dependencies of the product and its extras, from the index or from an earlier build's wheels."""
        entries = locked((ROOT / "requirements-dev.lock").read_text(), REQUIREMENTS)
        if earlier is not None:
            self.wheel(wheels, "--no-index", "--find-links", earlier, *(entry.split()[0] for entry in entries.values()))
            return
        compiled, downloaded = self._work / "compiled.lock", self._work / "downloaded.lock"
        write(compiled, entries.pop("pyfuse3"))
        write(downloaded, "".join(entries.values()))
        with ThreadPoolExecutor() as pool:
            # A wheel in pip's cache may have been linked to another libfuse.
            compiling = pool.submit(self.wheel, wheels, "--require-hashes", "--no-cache-dir", "-r", compiled)
            self.wheel(wheels, "--require-hashes", "--only-binary=:all:", "-r", downloaded)
            compiling.result()

    def product(self, wheels: Path, version: str) -> None:
        """Add the full distribution. It is built from a copy, so that no stale build output gets into it."""
        source = self._work / "product"
        for package in ("dwd", "dwfs"):
            shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        for name in ("README.md", "LICENSE"):
            shutil.copy(ROOT / name, source)
        text = (ROOT / "pyproject.toml").read_text()
        write(
            source / "pyproject.toml", text.replace(f'\nversion = "{PROJECT["version"]}"', f'\nversion = "{version}"')
        )
        self.wheel(wheels, source)

    def install(self, wheels: Path, version: str, prefix: Path) -> None:
        """Create an environment with the product and its extras, which also proves that no wheel is missing."""
        run(sys.executable, "-m", "venv", "--without-pip", prefix)
        offline = ("--isolated", "--no-index", "--find-links", wheels)
        self._pip(
            "--python",
            prefix / "bin/python",
            "install",
            *offline,
            "--no-compile",
            f"{NAME}[{','.join(EXTRAS)}]=={version}",
        )


def require_compiler() -> None:
    """Raise BuildFailed unless pyfuse3 and the C extensions can be compiled."""
    try:
        run("cc", "--version")
        run("pkg-config", "--print-errors", "--exists", "fuse3", "openssl >= 3", "libxxhash >= 0.8", "libzstd")
    except BuildFailed as error:
        packages = "gcc, pkg-config, libfuse3-dev, libssl-dev, libxxhash-dev and libzstd-dev"
        raise BuildFailed(f"{error}\ninstall {packages}, or run scripts/setup") from error
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        raise BuildFailed(f"{sys.executable} has no C headers; install python3-dev and python3-venv")
