"""Compile, check and format the C extensions that pyproject.toml declares.

  build   compile the extensions that are out of date, beside their sources
  check   check the layout and the file lists in pyproject.toml, and compile with warnings as errors
  format  rewrite the layout of the given files, or of all C files

pip compiles the extensions of an installation. It does not treat warnings as errors, so that a newer compiler cannot
break an installation. This module needs only the standard library.
"""

import argparse
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
PACKAGES: Final = ("dwd", "dwfs")
WARNINGS: Final = (
    *("-Werror", "-Wall", "-Wextra", "-Wformat=2", "-Wpointer-arith", "-Wshadow", "-Wstrict-prototypes", "-Wundef"),
    *("-Wimplicit-fallthrough", "-Wold-style-definition", "-Wvla"),
    "-Wno-unused-parameter",  # Python and libfuse dictate the signatures of callbacks
)
_INCLUDE: Final = re.compile(r'^#include "(.+)"', re.MULTILINE)


class CompileFailed(Exception):
    """The compiler refused an extension. The message contains its output."""


@dataclass(frozen=True)
class Extension:
    """An entry of `tool.setuptools.ext-modules`. Its files are relative to `tree`."""

    tree: Path
    name: str
    sources: Sequence[str]
    headers: Sequence[str]
    libraries: Sequence[str]
    flags: Sequence[str]

    @property
    def library(self) -> str:
        """The file that this interpreter imports."""
        return f"{self.name.replace('.', '/')}{sysconfig.get_config_var('EXT_SUFFIX')}"

    def included_headers(self) -> set[str]:
        """Return the project's headers that the sources include, directly or not."""
        found: set[str] = set()
        pending = list(self.sources)
        while pending:
            file = Path(pending.pop())
            names = _INCLUDE.findall((self.tree / file).read_text(encoding="utf-8"))
            new = {os.path.normpath(file.parent / name) for name in names} - found
            found |= new
            pending += new
        return found

    def is_current(self) -> bool:
        """Return whether the library is newer than everything that it is built from."""
        library, inputs = self.tree / self.library, ("pyproject.toml", *self.sources, *self.headers)
        return library.exists() and all(library.stat().st_mtime > (self.tree / name).stat().st_mtime for name in inputs)

    def compile(self, output_tree: Path, *flags: str) -> None:
        """Write the library into `output_tree`, or raise CompileFailed."""
        output = output_tree / self.library
        output.parent.mkdir(parents=True, exist_ok=True)
        command = ["cc", "-shared", "-fPIC", "-O2", "-isystem", sysconfig.get_path("include"), *self.flags, *flags]
        command += ["-o", str(output.absolute()), *self.sources, *(f"-l{library}" for library in self.libraries)]
        done = subprocess.run(command, cwd=self.tree, check=False, capture_output=True, text=True)
        if done.returncode:
            raise CompileFailed(f"could not compile {self.name}:\n{done.stderr}")


def declared(tree: Path = ROOT) -> list[Extension]:
    """Return the extensions of a source tree, which may be that of an earlier release."""
    setuptools = tomllib.loads((tree / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
    keys = ("sources", "depends", "libraries", "extra-compile-args")
    return [
        Extension(tree, entry["name"], *(entry.get(key, ()) for key in keys))
        for entry in setuptools.get("ext-modules", ())
    ]


def build(tree: Path = ROOT) -> None:
    """Compile the extensions of a source tree that are out of date, or raise CompileFailed."""
    for extension in declared(tree):
        if not extension.is_current():
            extension.compile(tree)


def _c_files(tree: Path, directories: Sequence[str]) -> list[str]:
    return sorted(str(path.relative_to(tree)) for name in directories for path in (tree / name).rglob("*.[ch]"))


def listing_problems(tree: Path) -> Iterator[str]:
    """Yield the files that pyproject.toml omits. Only a listed file reaches the sdist and causes a rebuild."""
    used: set[str] = set()
    for extension in declared(tree):
        included = extension.included_headers()
        used.update(extension.sources, included)
        for header in sorted(included.difference(extension.headers)):
            yield f'pyproject.toml: add "{header}" to the depends of {extension.name}'
        for header in sorted(set(extension.headers) - included):
            yield f'pyproject.toml: remove "{header}" from the depends of {extension.name}'
    for file in _c_files(tree, PACKAGES):
        if file not in used:
            yield f"{file}: no extension uses it; list it in pyproject.toml, or remove it"


def compiler_problems(tree: Path) -> Iterator[str]:
    """Yield the compiler's output for each extension that has a warning."""
    with tempfile.TemporaryDirectory() as output:
        for extension in declared(tree):
            try:
                extension.compile(Path(output), *WARNINGS)
            except CompileFailed as error:
                yield str(error)


def _clang_format(*arguments: object) -> subprocess.CompletedProcess[bytes]:
    program = Path(sys.executable).with_name("clang-format")  # the locked version, because layouts differ
    return subprocess.run([program, *map(str, arguments)], check=False, stdout=subprocess.PIPE)


def _formatted_files(tree: Path) -> list[Path]:
    return [tree / file for file in _c_files(tree, (*PACKAGES, "tests"))]


def layout_problems(tree: Path) -> Iterator[str]:
    """Yield a message if clang-format would change a file. It prints the places itself."""
    if _clang_format("--dry-run", "--Werror", "--ferror-limit=1", *_formatted_files(tree)).returncode:
        yield "C files are not formatted; run python scripts/extensions.py format"


def main() -> int | str | None:
    """Run the action, and return the argument of sys.exit."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=("build", "check", "format"))
    parser.add_argument("files", metavar="FILE", nargs="*", help="only for format")
    args = parser.parse_args()
    if args.action == "format":
        return _clang_format("-i", *(args.files or _formatted_files(ROOT))).returncode
    if args.files:
        parser.error(f"{args.action} takes no files")
    if args.action == "check":
        return "\n".join([*layout_problems(ROOT), *listing_problems(ROOT), *compiler_problems(ROOT)]) or None
    try:
        build()
    except CompileFailed as error:
        return str(error)
    return None


if __name__ == "__main__":
    sys.exit(main())
