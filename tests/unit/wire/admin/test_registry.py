"""The admin command registry is complete, and schemas and parameters can be generated from it."""

from typing import Annotated, Literal

import msgspec
import pytest

from dwd.model.identity import Role
from dwd.model.invariants import InvariantViolated
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, PathKind, Request, allows, argument, option
from dwd.wire.admin.parameters import Parameter, parameters
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.reports import Report
from dwd.wire.admin.users import CREDENTIAL_LOOKUP
from tests.unit.wire.admin.role_matrix import MATRIX, is_allowed

every_command = pytest.mark.parametrize("command", COMMANDS_BY_NAME.values(), ids=COMMANDS_BY_NAME.keys())


def test_permissions_and_audit_classes_match_the_matrix() -> None:
    """The registry has exactly the commands in MATRIX."""
    assert {name: (command.permission, command.audit) for name, command in COMMANDS_BY_NAME.items()} == MATRIX


@pytest.mark.parametrize("role", Role)
def test_each_role_may_run_exactly_its_commands(role: Role) -> None:
    """No role can look up credentials."""
    assert {name for name, command in COMMANDS_BY_NAME.items() if allows(role, command)} == {
        n for n in MATRIX if is_allowed(role, n)
    }
    assert not allows(role, CREDENTIAL_LOOKUP)


@every_command
def test_every_command_is_fully_documented(command: AnyAdminCommand) -> None:
    """It has a summary, a request and a report with docstrings, and a description for each parameter."""
    assert command.summary
    assert issubclass(command.request, Request)
    assert issubclass(command.report, Report)
    assert command.request.__doc__
    assert command.report.__doc__
    assert all(parameter.summary for parameter in parameters(command.request))


@every_command
def test_every_command_has_a_json_schema(command: AnyAdminCommand) -> None:
    """The REST API and the documentation are generated from the request and report schemas."""
    for struct in (command.request, command.report):
        assert msgspec.json.schema(struct)["$defs"][struct.__name__]["type"] == "object"


@every_command
def test_a_minimal_request_round_trips(command: AnyAdminCommand) -> None:
    """It has only the required fields. An unknown field is refused."""
    request = minimal_request(command)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=command.request) == request
    with pytest.raises(msgspec.ValidationError, match="unknown field"):
        msgspec.msgpack.decode(msgspec.msgpack.encode({"surely_not": 1}), type=command.request)


def minimal_request(command: AnyAdminCommand, **overrides: object) -> Request:
    """Return a request with only the required fields, plus `overrides`."""
    needed = {
        parameter.name: 1 if parameter.kind in {int, float} else "x"
        for parameter in parameters(command.request)
        if parameter.required
    }
    many = {
        parameter.name: ("1",) for parameter in parameters(command.request) if parameter.required and parameter.many
    }
    chosen = {
        parameter.name: parameter.choices[0]
        for parameter in parameters(command.request)
        if parameter.required and parameter.choices
    }
    return msgspec.convert(needed | many | chosen | overrides, command.request)


@every_command
def test_every_destructive_command_has_a_safe_dry_run(command: AnyAdminCommand) -> None:
    """Only destructive commands ask for confirmation."""
    options = {parameter.name for parameter in parameters(command.request) if parameter.kind is bool}
    worst = {"conflict": "1:branch", "keep": "winner"} if command.name == "conflict resolve" else {}
    everything = minimal_request(command, **dict.fromkeys(options - {"dry_run", "cancel"}, True), **worst)
    assert everything.endangers == (command.audit is AuditClass.DESTRUCTIVE)
    if command.audit is AuditClass.DESTRUCTIVE:
        assert not msgspec.structs.replace(everything, dry_run=True).endangers


class Everything(Request, frozen=True, kw_only=True):
    """A request with every kind of field that a command line can express."""

    target: Annotated[str, argument("the first", PathKind.FOLDER)]
    rest: Annotated[tuple[str, ...], argument("the others")] = ()
    count: Annotated[int, option("how many")]
    share: Annotated[float | None, option("how much")] = None
    mode: Annotated[Literal["a", "b"], option("which")] = "a"
    dry_run: Annotated[bool, option("only say it")] = False


def test_parameters_are_derived_from_the_field_types() -> None:
    """Covers name, type, position, whether it is required or repeated, and choices."""
    found = {parameter.name: parameter for parameter in parameters(Everything)}
    assert found["target"] == Parameter(
        "target", str, "the first", required=True, positional=True, many=False, choices=(), path=PathKind.FOLDER
    )
    assert (found["rest"].many, found["rest"].positional) == (True, True)
    assert (found["count"].kind, found["count"].required) == (int, True)
    assert (found["share"].kind, found["share"].required) == (float, False)
    assert found["mode"].choices == ("a", "b")
    assert (found["dry_run"].kind, found["dry_run"].option) == (bool, "--dry-run")


def test_a_field_that_no_command_line_can_express_violates_an_invariant() -> None:
    """This is detected when the parser is built."""
    wrong = msgspec.defstruct("wrong", [("inner", dict[str, int])])
    with pytest.raises(InvariantViolated, match="V3"):
        parameters(wrong)
