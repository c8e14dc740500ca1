"""A copy of the checkout whose extensions are compiled with a sanitizer. Every process that it starts loads them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import attrs

from scripts import extensions
from scripts.extensions import ROOT

_HERE: Final = Path(__file__).parent


@attrs.frozen
class Sanitizer:
    name: str
    runtime: str  # preloaded, because the interpreter is not linked to it
    allocator: str  # of Python; malloc is slow, but exposes the bounds of small objects
    flags: tuple[str, ...]
    planted_bugs: dict[str, str]  # the text of the report, by function of planted_bugs.c


SANITIZERS: Final = (
    # Undefined behavior traps, and is reported as an illegal instruction. GCC's own report would ignore log_path.
    Sanitizer(
        "address-undefined",
        "libasan.so",
        "malloc",
        ("-fsanitize=address,undefined,float-cast-overflow", "-fsanitize-undefined-trap-on-error"),
        {"use_freed_memory": "heap-use-after-free", "overflow_integer": "in overflow_integer"},
    ),
    Sanitizer("thread", "libtsan.so", "pymalloc", ("-fsanitize=thread",), {"race": "data race"}),
)


class SanitizedTree:
    def __init__(self, path: Path, sanitizer: Sanitizer) -> None:
        self.sanitizer, self._path = sanitizer, path
        for name in (*extensions.PACKAGES, "scripts", "tests"):
            shutil.copytree(ROOT / name, path / name, ignore=shutil.ignore_patterns("*.so", "corpus"))
        shutil.copy(ROOT / "pyproject.toml", path)
        flags = ("-Og", "-g1", "-fno-omit-frame-pointer", "-DXXH_NO_INLINE_HINTS=1", *sanitizer.flags)
        for extension in extensions.declared():
            extension.compile(path, *flags, str(_HERE / "planted_bugs.c"))

    def python(self, *arguments: str, **variables: str) -> tuple[int, str]:
        """Run the interpreter. Return its exit status, and the reports of all the processes that it started."""
        runtime = subprocess.check_output(["cc", f"-print-file-name={self.sanitizer.runtime}"], text=True).strip()
        common = f"log_path={self._path}/report allocator_may_return_null=1"
        variables |= {
            # The interpreter does not free everything at exit. The fuzz targets are checked for leaks.
            "ASAN_OPTIONS": f"{common} detect_leaks=0 detect_stack_use_after_return=1 handle_sigill=1 handle_sigtrap=1",
            "TSAN_OPTIONS": f"{common} suppressions={_HERE}/uninstrumented.txt",
            "LD_PRELOAD": runtime,
            "PYTHONMALLOC": self.sanitizer.allocator,
            "PYTHONPATH": str(self._path),
            "DWFS_TEST_FORK": "0",
        }
        assignments = (f"{name}={value}" for name, value in variables.items())
        # GCC 12's runtimes crash on kernels that randomize more than 28 bits of an address.
        argv = ["setarch", "--addr-no-randomize", "env", *assignments, sys.executable, *arguments]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        status = subprocess.run(argv, cwd=self._path, env=inherited, check=False).returncode
        reports = ""
        for report in sorted(self._path.glob("report.*")):
            reports += report.read_text(errors="replace")
            report.unlink()
        return status, reports

    def assert_tests_pass(self, *arguments: str, **variables: str) -> None:
        """Run pytest, and fail if a test does or if the sanitizer reports anything."""
        plugins = ("--disable-plugin-autoload", "-pxdist", "-ptrio", "-ptimeout", "-pno:tests.harness.resuming")
        status, reports = self.python("-m", "pytest", "-q", "--assert=plain", *plugins, *arguments, **variables)
        assert not reports, reports
        assert status == 0
