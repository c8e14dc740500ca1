"""The arguments of the command line: a parser made from the verb registry, and requests made from what it found.

Rules: a request's fields are its arguments (dwd.wire.parameters), and its defaults are theirs. No
verb is known here by name. One that may destroy something has --yes, which is for whoever asks first.
What cannot be understood raises Usage and never ends the process.
"""

import argparse
from collections.abc import Callable, Mapping
from typing import Final, NoReturn, TypeAlias

import msgspec

from dwd.model.errors import Refusal
from dwd.wire.parameters import Parameter, parameters
from dwd.wire.verb import AnyVerb, AuditClass, PathKind, Request

_FIELD: Final = "field_"  # before a request's field among the parsed arguments: none can hide an option of ours


class Usage(Refusal):
    """The command line cannot be understood."""

    code = "usage"


class NotConfirmed(Refusal):
    """Somebody has to say yes to it first."""

    code = "not-confirmed"


class Parser(argparse.ArgumentParser):
    """A parser that raises instead of ending the process, and guesses no option from its beginning."""

    def __init__(
        self, prog: str | None = None, *, description: str | None = None, epilog: str | None = None, **_: object
    ) -> None:
        """From Python 3.14 on a parser hands more down to those of its commands, which is as by default."""
        super().__init__(
            prog,
            description=description,
            epilog=epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )

    def error(self, message: str) -> NoReturn:
        """Refuse.

        Raises:
            Usage: always.
        """
        raise Usage(f"{message} ({' '.join(self.format_usage().split())})")


Commands: TypeAlias = "argparse._SubParsersAction[Parser]"  # noqa: SLF001 - what add_subparsers gives has no other name


def add_verbs(commands: Commands, verbs: Mapping[str, AnyVerb]) -> None:
    """Add every verb, below the words before its last; these may be a verb, too, and then stand before it."""
    parsers: dict[tuple[str, ...], Parser] = {}
    groups: dict[tuple[str, ...], Commands] = {(): commands}
    for verb in verbs.values():
        *above, word = verb.words
        for count in range(1, len(above) + 1):
            group = tuple(above[:count])
            if group not in groups:
                parser = parsers.get(group) or groups[group[:-1]].add_parser(group[-1], help=_members(group, verbs))
                groups[group] = parser.add_subparsers(metavar="COMMAND", required=group not in parsers)
        parsers[verb.words] = _add_verb(groups[tuple(above)], word, verb, keeps=tuple(above) in parsers)


def _members(group: tuple[str, ...], verbs: Mapping[str, AnyVerb]) -> str:
    """The words that may follow."""
    depth = len(group)
    following = (verb.words[depth] for verb in verbs.values() if verb.words[:depth] == group != verb.words)
    return " | ".join(dict.fromkeys(following))


def add_common(parser: Parser, *, keeps: bool = False) -> None:
    """Add what every command has; `keeps`: what was typed before this command stays, if it is not said again."""
    parser.add_argument("--data", metavar="DIR", help="the data folder", default=argparse.SUPPRESS if keeps else None)
    parser.add_argument(
        "--json",
        action="store_true",
        help="one JSON object on stdout",
        default=argparse.SUPPRESS if keeps else False,
    )


def _add_verb(commands: Commands, word: str, verb: AnyVerb, *, keeps: bool = False) -> Parser:
    parser = commands.add_parser(word, help=verb.summary, description=verb.summary)
    parser.set_defaults(verb=verb.name)
    add_common(parser, keeps=keeps)
    if verb.audit is AuditClass.DESTRUCTIVE:
        parser.add_argument("--yes", action="store_true", help="do not ask whether it is meant")
    for parameter in parameters(verb.request):
        _add_parameter(parser, parameter)
    return parser


def _add_parameter(parser: Parser, parameter: Parameter) -> None:
    """Absent arguments stay absent: the request's own default counts."""
    dest = _FIELD + parameter.name
    choices = parameter.choices or None
    if parameter.positional:
        nargs = {(False, False): "?", (False, True): "*", (True, False): None, (True, True): "+"}
        parser.add_argument(
            dest,
            metavar=parameter.name.upper(),
            help=parameter.summary,
            type=parameter.kind,
            choices=choices if parameter.required else None,  # argparse would check what stands for an absent one, too
            nargs=nargs[parameter.required, parameter.many],
            default=argparse.SUPPRESS,
        )
    elif parameter.kind is bool:
        parser.add_argument(
            parameter.option, dest=dest, help=parameter.summary, action="store_true", default=argparse.SUPPRESS
        )
    else:
        parser.add_argument(
            parameter.option,
            dest=dest,
            metavar=None if choices else parameter.name.upper(),
            help=parameter.summary,
            type=parameter.kind,
            choices=choices,
            action="append" if parameter.many else "store",
            required=parameter.required,
            default=argparse.SUPPRESS,
        )


def request_of(
    verb: AnyVerb, parsed: argparse.Namespace, complete: Callable[[PathKind, str], str] | None = None
) -> Request:
    """The request that was typed; `complete` makes of a typed path what the daemon is to read.

    Raises:
        Usage: a value is out of its range.
    """
    fields = {name.removeprefix(_FIELD): value for name, value in vars(parsed).items() if name.startswith(_FIELD)}
    if complete is not None:
        kinds = {one.name: one.path for one in parameters(verb.request) if one.path is not None and one.name in fields}
        fields |= {name: complete(kind, fields[name]) for name, kind in kinds.items()}
    try:
        return msgspec.convert(fields, verb.request)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:  # a shell passes bytes on that are no UTF-8
        raise Usage(f"{verb.name}: {error}") from error
