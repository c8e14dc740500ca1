"""Help, aliases and suggestions of `dwd` and `dwfs`."""

import shlex
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from dwd.cli import main
from dwd.cli.arguments import request_of
from dwd.model.errors import Refusal
from dwd.system.host.command_parser import CommandParser
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.remedies import REMEDIES
from dwfs.cli import main as dwfs_main

TOP = Path(__file__).parents[3]
PROGRAMS = {"dwd": main.build_parser(), "dwfs": dwfs_main.build_parser()}


def below(parser: CommandParser) -> Iterator[CommandParser]:
    for child in dict.fromkeys(parser.commands.values()):
        yield child
        yield from below(child)


def parse(line: str) -> object:
    program, *words = shlex.split(line)
    parsed = PROGRAMS[program].parse_args(words)
    command = COMMANDS_BY_NAME.get(getattr(parsed, "verb", ""))
    return parsed if command is None else (command.name, request_of(command, parsed))


@pytest.mark.parametrize("program", PROGRAMS)
def test_each_help_has_an_example_that_parses(program: str) -> None:
    for parser in below(PROGRAMS[program]):
        examples = parser.format_help().partition("\nexample")[2].splitlines()[1:]
        assert examples, parser.prog
        for example in examples:
            assert example.startswith(f"  {parser.prog}")
            parse(example)


@pytest.mark.parametrize("program", PROGRAMS)
def test_help_lists_each_command_under_one_task(program: str) -> None:
    parser = PROGRAMS[program]
    groups = parser.format_help().partition("COMMAND --help")[0].split("\n\n")[2:-1]
    assert sorted(line.split()[0] for group in groups for line in group.splitlines()[1:]) == sorted(parser.commands)
    assert all(len(group.splitlines()) <= 10 for group in groups)


@pytest.mark.parametrize("words", [{"ls", "list"}, {"rm", "remove", "delete"}, {"add", "create"}])
def test_synonyms_name_the_same_command_in_every_group(words: set[str]) -> None:
    groups = [parser for parser in below(PROGRAMS["dwd"]) if words & parser.commands.keys()]
    assert groups
    for parser in groups:
        assert len({parser.commands[word] for word in words}) == 1


@pytest.mark.parametrize(
    ("standard", "released"),
    [
        ("snapshot add s --expires 1d", "snapshot create s --expire 1d"),
        ("alert silence r --expires 1h --reason x", "alert silence r --for 1h --comment x"),
        ("alert ack r --reason x", "alert ack r --comment x"),
        ("health mute C --expires 1h", "health mute C --for 1h"),
        ("cve ignore C --expires 1d --reason x", "cve ignore C --until 1d --reason x"),
        ("user credential rm K", "user credential revoke K"),
    ],
)
def test_released_spellings_are_aliases(standard: str, released: str) -> None:
    assert parse(f"dwd {standard}") == parse(f"dwd {released}")


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("dwd stauts", "dwd status"),
        ("dwd snapshots ls", "dwd snapshot"),
        ("dwd brick sl", "dwd brick ls"),
        ("dwd mount mnt", "dwfs mount"),
        ("dwd user add ann --udi 5", "--uid"),
        ("dwd health --jsno", "--json"),
        ("dwd brick rm 1 --dry_run", "--dry-run"),
        ("dwd sql q --format cvs", "csv"),
        ("dwfs unmount mnt", "dwfs umount"),
        ("dwfs status", "dwd status"),
        ("dwfs mount --keyfile=k mnt", "--key-file"),
    ],
)
def test_a_typo_gets_a_suggestion(line: str, meant: str) -> None:
    with pytest.raises(Refusal, match=f"did you mean `{meant}`"):
        parse(line)


def test_a_word_that_resembles_nothing_gets_the_choices() -> None:
    with pytest.raises(Refusal, match="choose from start, status"):
        parse("dwd scrub xyzzy")


def test_every_client_side_command_is_found() -> None:
    for path in (TOP / "dwd/cli").rglob("*.py"):
        module = import_module(".".join(path.relative_to(TOP).with_suffix("").parts))
        for name, perform in getattr(module, "PERFORMED_HERE", {}).items():
            assert main.performer_of(COMMANDS_BY_NAME[name]) is perform, name


def test_status_does_not_import_the_daemon(tmp_path: Path) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "dwd", "status", "--data", str(tmp_path)]
    result = subprocess.run(command, cwd=TOP, capture_output=True, text=True, check=False)
    assert result.returncode == main.NOT_RUNNING
    assert [name for name in ("dwd.daemon", "dwd.statemachine", "trio") if f" {name}" in result.stderr] == []


def test_remedies_name_an_action_that_suits_every_cause() -> None:
    assert [code for code, remedy in REMEDIES.items() if remedy.startswith("Correct")] == []
    assert [code for code in ("not-safe", "nothing-to-do", "no-space") if "brick" in REMEDIES[code]] == []
