"""The argument parser that `dwd` and `dwfs` share: help with examples and task groups, and suggestions for typos."""

# ruff: noqa: SLF001 - argparse has no public interface for inspecting a parser

import argparse
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from dwd.model.suggestions import closest, suggestion
from dwd.model.validation import excerpt

_COLUMNS: Final = 80


class CommandParser(argparse.ArgumentParser):
    """A parser for a program, a group of commands or a command."""

    examples: Sequence[str] = ()
    tasks: Mapping[str, Mapping[str, str]] | None = None  # heading -> command -> purpose
    elsewhere: Mapping[str, str] | None = None  # words that are not commands here -> the command to suggest

    @property
    def commands(self) -> Mapping[str, "CommandParser"]:
        """The parsers directly below this one, by name and alias."""
        groups = (action for action in self._actions if isinstance(action, argparse._SubParsersAction))
        return {name: parser for group in groups for name, parser in group.choices.items()}

    def format_help(self) -> str:
        """Return the text of --help."""
        text = super().format_help() if self.tasks is None else self._format_tasks(self.tasks)
        if self.examples:
            text += f"\nexample{'s' if len(self.examples) > 1 else ''}:\n"
        return text + "".join(f"  {line}\n" for line in self.examples)

    def _format_tasks(self, tasks: Mapping[str, Mapping[str, str]]) -> str:
        parts = [self.format_usage().strip(), self.description or ""]
        width = max(map(len, self.commands))
        for heading, purposes in tasks.items():
            lines = [
                textwrap.fill(f"  {name:<{width}}  {purpose}", _COLUMNS, subsequent_indent=" " * (width + 4))
                for name, purpose in purposes.items()
                if name in self.commands
            ]
            parts.append("\n".join([f"{heading}:", *lines]))
        parts.append(f"`{self.prog} COMMAND --help` shows a command's options and an example.")
        return "\n\n".join([*parts, self.epilog or ""])

    def parse_known_args(  # type: ignore[override]  # the overloads for other namespace types are not needed
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """Parse the arguments. An unknown one is reported by the command that it was given to."""
        if not self.commands:
            self._check_options(args or ())
        parsed, unknown = super().parse_known_args(args, namespace or argparse.Namespace())
        if unknown:
            self._check_options(unknown)
            self.error(f"unrecognized arguments: {' '.join(unknown)}")
        return parsed, unknown

    def _check_options(self, arguments: Iterable[str]) -> None:
        """Report a mistyped option before its effects, such as a required option that is now missing."""
        known = self._option_string_actions
        for argument in arguments:
            if argument in {"--", "-h", "--help"}:
                return
            name = argument.partition("=")[0]
            if not name.startswith("--") or " " in name or "\n" in name or name in known:
                continue
            if not (self.allow_abbrev and any(option.startswith(name) for option in known)):
                self.error(f"unrecognized arguments: {name}{suggestion(name, known)}")

    def _check_value(self, action: argparse.Action, value: object) -> None:
        if action.choices is not None and isinstance(value, str) and value not in action.choices:
            if isinstance(action, argparse._SubParsersAction):
                self.error(f"unknown command {excerpt(value)}{self._suggest_command(value)}")
            if question := suggestion(value, map(str, action.choices)):
                raise argparse.ArgumentError(action, f"invalid choice: {excerpt(value)}{question}")
        super()._check_value(action, value)

    def _suggest_command(self, typed: str) -> str:
        known = {**(self.elsewhere or {}), **{name: f"{self.prog} {name}" for name in self.commands}}
        if (name := closest(typed, known)) is not None:
            return f"; did you mean `{known[name]}`?"
        if self.tasks is not None:
            return ""
        return "; choose from " + ", ".join(dict.fromkeys(child.prog.split()[-1] for child in self.commands.values()))
