"""Running the backup, drill and recovery commands."""

import io
import json
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from dwd.cli.main import main
from tests.mount.volume import dwd, processes_naming


@pytest.fixture
def scratch(tmp_path):
    path = tmp_path / "scratch space"
    path.mkdir()
    yield path
    assert (list(path.iterdir()), processes_naming(path)) == ([], [])


def drill(source, scratch, *arguments):
    done = dwd("drill", "run", *arguments, "--data", source.data, "--scratch", scratch, "--json", check=False)
    report = json.loads(done.stdout)
    assert done.returncode == (1 if report["problems"] else 0)
    return report


def command(*arguments: object) -> dict[str, Any]:
    """Return the report or error of a command, which runs in this process to save time."""
    with redirect_stdout(io.StringIO()) as printed:
        main([*map(str, arguments), "--json"])
    report: dict[str, Any] = json.loads(printed.getvalue())
    return report


def recover(data: Path, *options: object) -> dict[str, Any]:
    """Return the report or error of `dwd recover --yes`."""
    return command("recover", "--data", data, "--yes", *options)


def backup(data, *arguments, status=0, env=None):
    done = dwd("backup", *arguments, "--data", data, "--json", check=False, env=env)
    assert done.returncode == status, done
    return json.loads(done.stdout)
