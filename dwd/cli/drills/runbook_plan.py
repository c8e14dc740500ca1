"""Finding runbooks, and checking their steps against the command registry."""

import os
import shlex
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final

import attrs

import dwd.operations.backup
from dwd.cli.aliases import begins_with
from dwd.cli.arguments import Parser, add_commands, add_common, request_of
from dwd.model.errors import BadConfig, NotFound
from dwd.model.escaping import shown_name
from dwd.model.quantities import parse_duration
from dwd.operations.backup.core.report_fields import Condition, FieldPath, condition_of, field_path
from dwd.operations.backup.core.runbook import (
    RUNBOOK_BYTES_MAX,
    Command,
    Runbook,
    Step,
    Values,
    arguments,
    decode_runbook,
    naming_step,
    substitute,
    token_arguments,
)
from dwd.system.host.data_dir import RUNBOOKS
from dwd.system.host.durable_files import file_errors, read_beginning
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.reports import Report, StartReport

SHIPPED: Final = Path(dwd.operations.backup.__file__ or "").with_name("runbooks")
SERVE: Final = "serve"
MASK: Final = "(secret)"
_ALSO_READ_ONLY: Final = frozenset(
    {"backup ls", "snapshot diff", "trash ls", "drill report", "runbook ls", "runbook history"}
)
_NOT_READ_ONLY: Final = frozenset({"metrics write"})
_REPORT_IS_SECRET: Final = frozenset({"token create", "region token", "ui", "user add", "user credential add"})


@attrs.frozen
class RunbookFile:
    """A runbook and its origin."""

    name: str
    path: Path
    digest: str
    runbook: Runbook


def runbook_paths(data: Path) -> dict[str, Path]:
    """Return the runbooks by name. One in the data directory replaces a shipped one. Raises Refusal, Fault."""
    with file_errors(data / RUNBOOKS):
        paths = [
            path
            for directory in (SHIPPED, data / RUNBOOKS)
            if directory.is_dir()
            for path in sorted(directory.iterdir())
        ]
    return {_name(path): path for path in paths if path.suffix.lower() == ".toml" and not path.name.startswith(".")}


def _name(path: Path) -> str:
    return shown_name(os.fsencode(path.stem))


def find_runbook(data: Path, name: str) -> Path:
    """Return the file of a named runbook. Raises NotFound."""
    paths = runbook_paths(data)
    if (path := paths.get(name) or paths.get(f"{name}-loss")) is None:
        raise NotFound(f"there is no runbook {name!r}; give a path, or one of: {', '.join(paths)}")
    return path


def load_runbook(path: Path) -> RunbookFile:
    """Read a runbook and check all that does not depend on its parameters. Raises Refusal, Fault."""
    with file_errors(path):
        if not path.is_file():
            raise NotFound(f"{path} is not a file")
        raw = read_beginning(path, RUNBOOK_BYTES_MAX + 1)
    try:
        runbook = decode_runbook(raw)
        for number, step in enumerate(runbook.steps, 1):
            with naming_step(number, step.name):
                _check_names(step, dict.fromkeys(runbook.parameters, ("0",)))
    except BadConfig as error:
        raise BadConfig(f"{path}: {error}") from error
    return RunbookFile(_name(path), path, sha256(raw).hexdigest(), runbook)


def _check_names(step: Step, values: Values) -> None:
    for command in [step] if step.skip_if is None else [step, step.skip_if]:
        definition = _command(command.argv)
        condition_of(command, values, _report(definition))
        if definition is not None and definition.name in _REPORT_IS_SECRET and (command.field or step.show):
            raise BadConfig(f"the report of `dwd {definition.name}` is secret, so it cannot be checked or shown")
    for text in step.show:
        field_path(text, values, _report(_command(step.argv)))


def _command(words: Sequence[str]) -> AnyAdminCommand | None:
    """Return the command that the words begin with, or None for `serve`."""
    if words[:1] == [SERVE]:
        return None
    matching = [command for command in COMMANDS_BY_NAME.values() if begins_with(words, command.name)]
    if not matching:
        raise BadConfig(f"{' '.join(words[:2])!r} is not a dwd command; `dwd --help` lists them")
    command = max(matching, key=lambda command: len(command.words))
    if command.name == "runbook run":
        raise BadConfig("a runbook cannot run another runbook")
    return command


def _report(command: AnyAdminCommand | None) -> type[Report]:
    return StartReport if command is None else command.report


@attrs.frozen
class PlannedCommand:
    """A valid command, ready to run."""

    name: str
    arguments: tuple[str, ...]
    shown: str
    data: str
    condition: Condition | None
    read_only: bool
    destructive: bool


@attrs.frozen
class PlannedStep:
    """A valid step, ready to run."""

    name: str
    command: PlannedCommand
    skip_if: PlannedCommand | None
    wait_s: int
    accept: tuple[str, ...]
    show: tuple[FieldPath, ...]
    destructive: bool


@attrs.frozen
class Plan:
    """The steps of a runbook for given values."""

    steps: tuple[PlannedStep, ...]
    secrets: tuple[str, ...]

    def masked(self, text: str) -> str:
        """Return a text without the secrets."""
        return _masked(text, self.secrets)


def _masked(text: str, secrets: Sequence[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, MASK).replace(repr(secret)[1:-1], MASK)
    return text


def plan_runbook(file: RunbookFile, values: Values, data: Path) -> Plan:
    """Substitute the values and validate every step. Raises BadConfig."""
    runbook = file.runbook
    literal = (word for step in runbook.steps for word in token_arguments(step.argv))
    secrets = tuple(filter(None, (*(value for name in runbook.secrets for value in values[name]), *literal)))
    steps = []
    try:
        for number, step in enumerate(runbook.steps, 1):
            with naming_step(number, step.name):
                steps.append(_plan_step(step, values, data, secrets))
    except BadConfig as error:
        raise BadConfig(_masked(f"{file.path}: {error}", secrets)) from None
    return Plan(tuple(steps), secrets)


def _plan_step(step: Step, values: Values, data: Path, secrets: Sequence[str]) -> PlannedStep:
    command = _plan_command(step, values, data, secrets)
    skip_if = None if step.skip_if is None else _plan_command(step.skip_if, values, data, secrets)
    if step.wait and not command.read_only:
        raise BadConfig("`wait` repeats the command, so the command must be read-only")
    if skip_if is not None and not skip_if.read_only:
        raise BadConfig("the command of `skip_if` must be read-only")
    return PlannedStep(
        name=step.name or command.name,
        command=command,
        skip_if=skip_if,
        wait_s=parse_duration(substitute(step.wait, values)) if step.wait else 0,
        accept=step.accept,
        show=tuple(field_path(text, values, _report(_command(step.argv))) for text in step.show),
        destructive=command.destructive or step.confirm,
    )


def _plan_command(command: Command, values: Values, data: Path, secrets: Sequence[str]) -> PlannedCommand:
    definition = _command(command.argv)
    name = SERVE if definition is None else definition.name
    own = arguments(command.argv[len(name.split()) :], values)
    if {"-h", "--help"} & set(own):
        raise BadConfig("a step cannot ask for help")
    added = ["--json", f"--data={data}"]
    parsed = _step_parser().parse_args([*name.split(), *added, *own])
    if parsed.verb != name:
        raise BadConfig("a parameter cannot be part of the command's name")
    request = None if definition is None else request_of(definition, parsed)
    if request is None:
        added += ["--background", "--existing"]
    elif request.endangers:
        added.append("--yes")
    return PlannedCommand(
        name=name,
        arguments=(*name.split(), *added, *own),
        shown=shlex.join(
            ["dwd", *name.split(), *(shown_name(os.fsencode(_masked(argument, secrets))) for argument in own)]
        ),
        data=parsed.data,
        condition=condition_of(command, values, _report(definition)),
        read_only=definition is not None and request is not None and _is_read_only(definition, request),
        destructive=request is not None and request.endangers,
    )


def _is_read_only(command: AnyAdminCommand, request: Request) -> bool:
    if command.name in _ALSO_READ_ONLY or getattr(request, "dry_run", False):
        return True
    reads = command.audit in {AuditClass.NONE, AuditClass.READ}
    return reads and command.permission < Permission.OWN and command.name not in _NOT_READ_ONLY


@cache
def _step_parser() -> Parser:
    parser = Parser(prog="dwd")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    serve = commands.add_parser(SERVE)
    serve.set_defaults(verb=SERVE)
    add_common(serve)
    for option in ("--background", "--existing"):
        serve.add_argument(option, action="store_true")
    add_commands(commands, COMMANDS_BY_NAME)
    return parser
