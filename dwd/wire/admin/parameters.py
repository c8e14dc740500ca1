"""Descriptions of request fields as parameters, for the command line, REST queries and documentation."""

from functools import cache
from typing import Final

import attrs
import msgspec

from dwd.model.invariants import invariant
from dwd.model.quantities import Unit
from dwd.wire.admin.command import AnyAdminCommand, PathKind, Request

RESOLVED_VARIABLE: Final = "DWFS_PATHS_RESOLVED"  # set for a `dwd` process whose arguments come from command_line()
_KINDS: Final[dict[type, type]] = {
    msgspec.inspect.BoolType: bool,
    msgspec.inspect.IntType: int,
    msgspec.inspect.FloatType: float,
    msgspec.inspect.StrType: str,
}


@attrs.frozen
class Parameter:
    """One field of a request."""

    name: str
    kind: type  # bool, int, float or str; the element type if `many`
    summary: str
    required: bool
    positional: bool
    many: bool
    choices: tuple[str, ...]  # empty: any value
    path: PathKind | None = None  # set if the value is a path, escaped by dwd.model.escaping
    unit: Unit | None = None  # set if the value is a size, rate or duration

    @property
    def option(self) -> str:
        """The command-line option name."""
        return "--" + self.name.replace("_", "-")


@cache
def parameters(request: type[msgspec.Struct]) -> tuple[Parameter, ...]:
    """Return the parameters of a request, in field order."""
    info = msgspec.inspect.type_info(request)
    invariant(isinstance(info, msgspec.inspect.StructType), "V2", request)
    return tuple(_parameter(field) for field in getattr(info, "fields", ()))


def _parameter(field: msgspec.inspect.Field) -> Parameter:
    extra, summary, inner = _unwrapped(field.type)
    many = isinstance(inner, msgspec.inspect.VarTupleType)
    if isinstance(inner, msgspec.inspect.VarTupleType):
        inner = inner.item_type
    if isinstance(inner, msgspec.inspect.UnionType):  # X | None: an omitted value is None
        inner = next(part for part in inner.types if not isinstance(part, msgspec.inspect.NoneType))
    choices = tuple(str(value) for value in inner.values) if isinstance(inner, msgspec.inspect.LiteralType) else ()
    kind = str if choices else _KINDS.get(type(inner))
    invariant(kind is not None, "V3", f"{field.name}: type {inner} cannot be given on the command line")
    path, unit = extra.get("path"), extra.get("bare")
    return Parameter(
        field.encode_name,
        kind or str,
        summary,
        required=field.required,
        positional=bool(extra.get("positional")),
        many=many,
        choices=choices,
        path=path if isinstance(path, PathKind) else None,
        unit=unit if isinstance(unit, Unit) else None,
    )


def _unwrapped(info: msgspec.inspect.Type) -> tuple[dict[str, object], str, msgspec.inspect.Type]:
    """Return a field's extra metadata, its description and the type inside Annotated."""
    if not isinstance(info, msgspec.inspect.Metadata):
        return {}, "", info
    schema = info.extra_json_schema or {}
    return info.extra or {}, str(schema.get("description", "")), info.type


def command_line(command: AnyAdminCommand, request: Request) -> tuple[str, ...]:
    """Return the arguments of `dwd` that reproduce a request. Paths stay escaped, and defaults are left out."""
    options: list[str] = []
    positionals: list[str] = []
    for parameter, field in zip(parameters(command.request), msgspec.structs.fields(request), strict=True):
        value = getattr(request, field.name)
        values = value if parameter.many else ("" if value is None else value,)
        if parameter.positional:
            positionals += map(str, values)
        elif value != field.default:
            options += (
                [parameter.option] if parameter.kind is bool else [f"{parameter.option}={item}" for item in values]
            )
    while positionals and not positionals[-1]:
        positionals.pop()
    if request.endangers:
        options.append("--yes")
    if any(positional.startswith("-") for positional in positionals):
        return (*command.words, *options, "--", *positionals)
    return (*command.words, *positionals, *options)
