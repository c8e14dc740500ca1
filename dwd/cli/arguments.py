"""Command-line parsing: builds the parser from the admin command registry, and requests from its results.

A request's fields define the command's arguments and their defaults (dwd.wire.admin.parameters). No command is
special-cased here. A destructive command gets --yes, which skips the confirmation prompt. Invalid arguments raise Usage
and never exit the process.
"""

import argparse
from collections.abc import Callable, Mapping
from typing import Final, NoReturn, TypeAlias

import msgspec

from dwd.cli.aliases import spellings
from dwd.cli.examples import examples_of
from dwd.model.errors import Refusal
from dwd.model.quantities import Unit, parse_number, parse_whole_number
from dwd.system.host.command_parser import CommandParser
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, PathKind, Request
from dwd.wire.admin.parameters import Parameter, parameters

_FIELD: Final = "field_"  # prefix of request fields in the parsed arguments, so they cannot shadow common options
_METAVARS: Final = {"folder": "DIR"}


class Usage(Refusal):
    """The command line is invalid."""

    code = "usage"


class NotConfirmed(Refusal):
    """The operation requires confirmation."""

    code = "not-confirmed"


class Parser(CommandParser):
    """An argument parser that raises Usage instead of exiting and does not accept abbreviated options."""

    def __init__(
        self, prog: str | None = None, *, description: str | None = None, epilog: str | None = None, **_: object
    ) -> None:
        """Ignore the extra keyword arguments that Python 3.14 and later pass on to subparsers."""
        super().__init__(
            prog,
            description=description,
            epilog=epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )

    def error(self, message: str) -> NoReturn:
        """Reject the command line.

        Raises:
            Usage: always.
        """
        raise Usage(f"{message} ({' '.join(self.format_usage().split())})")


Commands: TypeAlias = "argparse._SubParsersAction[Parser]"  # noqa: SLF001 - argparse has no public name for this type


def add_commands(commands: Commands, registry: Mapping[str, AnyAdminCommand]) -> None:
    """Add a nested subparser for each admin command.

    A command whose name is a prefix of another's, such as `health`, must come first in `registry`.
    """
    parsers: dict[tuple[str, ...], Parser] = {}
    groups: dict[tuple[str, ...], Commands] = {(): commands}
    for command in registry.values():
        *parents, word = command.words
        for count in range(1, len(parents) + 1):
            group = tuple(parents[:count])
            if group not in groups:
                parser = parsers.get(group) or groups[group[:-1]].add_parser(group[-1], help=_members(group, registry))
                parser.examples = parser.examples or examples_of(command.name)
                groups[group] = parser.add_subparsers(metavar="COMMAND", required=group not in parsers)
        parsers[command.words] = _add_command(groups[tuple(parents)], word, command, inherit=tuple(parents) in parsers)


def _members(group: tuple[str, ...], commands: Mapping[str, AnyAdminCommand]) -> str:
    """Return the subcommands of a command group, as help text."""
    depth = len(group)
    following = (
        spellings(command.name, command.words[depth])[0]
        for command in commands.values()
        if command.words[:depth] == group != command.words
    )
    return " | ".join(dict.fromkeys(following))


def add_common(parser: Parser, *, inherit: bool = False) -> None:
    """Add the options common to all commands. With `inherit`, values given to the parent command are retained."""
    parser.add_argument(
        "--data", metavar="DIR", help="the data directory", default=argparse.SUPPRESS if inherit else None
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print the result as one JSON object on stdout",
        default=argparse.SUPPRESS if inherit else False,
    )


def _add_command(commands: Commands, word: str, command: AnyAdminCommand, *, inherit: bool = False) -> Parser:
    name, *aliases = spellings(command.name, word)
    parser = commands.add_parser(
        name, aliases=aliases, prog=f"dwd {command.name}", help=command.summary, description=command.summary
    )
    parser.examples = examples_of(command.name)
    parser.set_defaults(verb=command.name)
    add_common(parser, inherit=inherit)
    parser.add_argument(
        "--wide",
        action="store_true",
        help="show every field, without limiting tables to 120 columns",
        default=argparse.SUPPRESS if inherit else False,
    )
    if command.audit is AuditClass.DESTRUCTIVE:
        parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    for parameter in parameters(command.request):
        _add_parameter(parser, parameter, spellings(command.name, parameter.option))
    return parser


def _add_parameter(parser: Parser, parameter: Parameter, flags: tuple[str, ...]) -> None:
    """Add one argument. If it is omitted it stays unset, so that the request's own default applies."""
    dest = _FIELD + parameter.name
    choices = parameter.choices or None
    if parameter.positional:
        nargs = {(False, False): "?", (False, True): "*", (True, False): None, (True, True): "+"}
        parser.add_argument(
            dest,
            metavar=_METAVARS.get(parameter.name, parameter.name.upper()),
            help=_help(parameter),
            type=_converter(parameter),
            choices=choices if parameter.required else None,  # argparse would also validate the default
            nargs=nargs[parameter.required, parameter.many],
            default=argparse.SUPPRESS,
        )
    elif parameter.kind is bool:
        parser.add_argument(*flags, dest=dest, help=_help(parameter), action="store_true", default=argparse.SUPPRESS)
    else:
        parser.add_argument(
            *flags,
            dest=dest,
            metavar=None if choices else flags[0].removeprefix("--").replace("-", "_").upper(),
            help=_help(parameter),
            type=_converter(parameter),
            choices=choices,
            action="append" if parameter.many else "store",
            required=parameter.required,
            default=argparse.SUPPRESS,
        )


def _help(parameter: Parameter) -> str:
    summary = parameter.summary.replace("%", "%%")
    if parameter.unit is None:
        return summary
    example = "50M/s" if parameter.unit in {Unit.BYTES_PER_S, Unit.MEBIBYTES_PER_S} else "15m"
    return f"{summary}; also accepts a unit, as in {example}"


def _converter(parameter: Parameter) -> Callable[[str], object]:
    unit = parameter.unit
    if unit is None:
        return parameter.kind

    def convert(text: str) -> float:
        try:
            return parse_whole_number(text, unit) if parameter.kind is int else parse_number(text, unit)
        except Refusal as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return convert


def request_of(
    command: AnyAdminCommand, parsed: argparse.Namespace, complete: Callable[[PathKind, str], str] | None = None
) -> Request:
    """Build the request from parsed arguments. `complete` converts a typed path to the form the daemon expects.

    Raises:
        Usage: a value is out of range.
    """
    fields = {name.removeprefix(_FIELD): value for name, value in vars(parsed).items() if name.startswith(_FIELD)}
    if complete is not None:
        kinds = {
            parameter.name: parameter.path
            for parameter in parameters(command.request)
            if parameter.path is not None and parameter.name in fields
        }
        fields |= {name: complete(kind, fields[name]) for name, kind in kinds.items()}
    try:
        return msgspec.convert(fields, command.request)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:  # a shell can pass bytes that are not UTF-8
        raise Usage(f"{command.name}: {error}") from error
