"""What the build steps share: the project's metadata, its locked dependencies, and running a tool."""

import os
import re
import subprocess
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PROJECT: Final = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
NAME: Final[str] = PROJECT["name"]
EXTRAS: Final[list[str]] = sorted(PROJECT["optional-dependencies"].keys() - {"dev", "docs"})
REQUIREMENTS: Final[list[str]] = [
    *PROJECT["dependencies"],
    *(requirement for extra in EXTRAS for requirement in PROJECT["optional-dependencies"][extra]),
]


class BuildFailed(Exception):
    """A step failed. The message names the cause."""


def run(*argv: object, **variables: str) -> str:
    """Run a tool that cannot import from the checkout, and return its output. Raises BuildFailed."""
    words = [str(word) for word in argv]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")} | variables
    try:
        done = subprocess.run(words, cwd="/", env=environment, capture_output=True, text=True, check=False)
    except OSError as error:
        raise BuildFailed(f"cannot run {words[0]}: {error.strerror}") from error
    if done.returncode:
        raise BuildFailed(f"{' '.join(words)} exited with status {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Create a file and its directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def name_of(requirement: str) -> str:
    """Return the normalized name of the package that a requirement asks for."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def locked(lock: str, requirements: Iterable[str]) -> dict[str, str]:
    """Return a lock file's entries for some requirements and all that they need, by name. Raises BuildFailed."""
    entries = {name_of(entry): entry for entry in re.findall(r"^\w.*\n(?: .*\n)*", lock, re.MULTILINE)}
    users = {name: set(re.findall(r"#(?: via)? +([\w.-]+)\n", entry)) for name, entry in entries.items()}
    wanted = set(map(name_of, requirements))
    if missing := wanted - entries.keys():
        raise BuildFailed(f"the lock file lacks {', '.join(sorted(missing))}; run scripts/lock --keep")
    while more := {name for name in entries.keys() - wanted if users[name] & wanted}:
        wanted |= more
    return {name: entries[name] for name in sorted(wanted)}
