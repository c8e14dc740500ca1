"""The admin command registry is complete, and schemas and parameters can be generated from it."""

from typing import Annotated, Literal

import msgspec
import pytest

from dwd.model.identity import Role
from dwd.model.invariants import InvariantViolated
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, PathKind, Permission, Request, allows, argument, option
from dwd.wire.admin.parameters import Parameter, parameters
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.reports import Report
from dwd.wire.admin.users import CREDENTIAL_LOOKUP

# The permission and audit class of each command. Any change here is a policy decision.
MATRIX = {
    "status": (Permission.OBSERVE, AuditClass.NONE),
    "statistics": (Permission.OBSERVE, AuditClass.NONE),
    "version": (Permission.OBSERVE, AuditClass.NONE),
    "stop": (Permission.OWN, AuditClass.CHANGE),
    "config check": (Permission.OBSERVE, AuditClass.READ),
    "fsck": (Permission.OPERATE, AuditClass.READ),
    "volume show": (Permission.OBSERVE, AuditClass.READ),
    "brick ls": (Permission.OBSERVE, AuditClass.NONE),
    "brick add": (Permission.OWN, AuditClass.CHANGE),
    "brick drain": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "brick replace": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "brick remove": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "brick purge": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "brick weigh": (Permission.OWN, AuditClass.CHANGE),
    "brick balance": (Permission.OWN, AuditClass.CHANGE),
    "protect": (Permission.OWN, AuditClass.CHANGE),
    "where": (Permission.OPERATE, AuditClass.READ),
    "what-if lose": (Permission.OPERATE, AuditClass.READ),
    "scrub start": (Permission.OPERATE, AuditClass.CHANGE),
    "scrub status": (Permission.OBSERVE, AuditClass.NONE),
    "heal status": (Permission.OBSERVE, AuditClass.NONE),
    "heal set": (Permission.OWN, AuditClass.CHANGE),
    "init": (Permission.OWN, AuditClass.CHANGE),
    "join": (Permission.OWN, AuditClass.CHANGE),
    "token create": (Permission.OWN, AuditClass.CHANGE),
    "node ls": (Permission.OBSERVE, AuditClass.NONE),
    "node drain": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "node undrain": (Permission.OWN, AuditClass.CHANGE),
    "node remove": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "node transfer": (Permission.OWN, AuditClass.CHANGE),
    "node ok-to-stop": (Permission.OBSERVE, AuditClass.NONE),
    "read-level": (Permission.OWN, AuditClass.CHANGE),
    "region token create": (Permission.OWN, AuditClass.CHANGE),
    "region add": (Permission.OWN, AuditClass.CHANGE),
    "region ls": (Permission.OBSERVE, AuditClass.NONE),
    "region status": (Permission.OBSERVE, AuditClass.NONE),
    "region pause": (Permission.OWN, AuditClass.CHANGE),
    "region resume": (Permission.OWN, AuditClass.CHANGE),
    "region remove": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "region limit": (Permission.OWN, AuditClass.CHANGE),
    "region sync": (Permission.OPERATE, AuditClass.CHANGE),
    "region promote": (Permission.OWN, AuditClass.CHANGE),
    "geo ls": (Permission.OBSERVE, AuditClass.NONE),
    "geo mode": (Permission.OWN, AuditClass.CHANGE),
    "geo level": (Permission.OWN, AuditClass.CHANGE),
    "geo writes": (Permission.OWN, AuditClass.CHANGE),
    "geo failover": (Permission.OWN, AuditClass.CHANGE),
    "conflict ls": (Permission.OBSERVE, AuditClass.NONE),
    "conflict show": (Permission.OBSERVE, AuditClass.NONE),
    "conflict diff": (Permission.OPERATE, AuditClass.READ),
    "anomaly status": (Permission.OBSERVE, AuditClass.NONE),
    "anomaly set": (Permission.OWN, AuditClass.CHANGE),
    "anomaly unpin": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "key status": (Permission.OBSERVE, AuditClass.NONE),
    "key rotate": (Permission.OWN, AuditClass.CHANGE),
    "key generate": (Permission.OWN, AuditClass.CHANGE),
    "conflict extract": (Permission.OWN, AuditClass.READ),
    "conflict resolve": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "debug bundle": (Permission.OWN, AuditClass.READ),
    "metrics certificate": (Permission.OWN, AuditClass.CHANGE),
    "metrics show": (Permission.OBSERVE, AuditClass.NONE),
    "ca rotate": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "upgrade status": (Permission.OBSERVE, AuditClass.NONE),
    "schedule add": (Permission.OWN, AuditClass.CHANGE),
    "schedule ls": (Permission.OBSERVE, AuditClass.NONE),
    "schedule run": (Permission.OWN, AuditClass.CHANGE),
    "schedule history": (Permission.OBSERVE, AuditClass.NONE),
    "schedule rm": (Permission.OWN, AuditClass.CHANGE),
    "snapshot create": (Permission.OWN, AuditClass.CHANGE),
    "snapshot ls": (Permission.OBSERVE, AuditClass.NONE),
    "snapshot rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "snapshot diff": (Permission.OWN, AuditClass.READ),
    "snapshot restore": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "trash set": (Permission.OWN, AuditClass.CHANGE),
    "trash status": (Permission.OBSERVE, AuditClass.NONE),
    "trash ls": (Permission.OWN, AuditClass.READ),
    "trash restore": (Permission.OWN, AuditClass.CHANGE),
    "trash empty": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "quota set": (Permission.OWN, AuditClass.CHANGE),
    "sql": (Permission.OWN, AuditClass.READ),
    "usage": (Permission.OWN, AuditClass.READ),
    "quota ls": (Permission.OBSERVE, AuditClass.NONE),
    "quota rm": (Permission.OWN, AuditClass.CHANGE),
    "partition enable": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "partition ls": (Permission.OBSERVE, AuditClass.NONE),
    "partition split": (Permission.OWN, AuditClass.CHANGE),
    "partition move": (Permission.OWN, AuditClass.CHANGE),
    "partition weigh": (Permission.OWN, AuditClass.CHANGE),
    "balance mode": (Permission.OWN, AuditClass.CHANGE),
    "balance plan": (Permission.OWN, AuditClass.CHANGE),
    "balance history": (Permission.OBSERVE, AuditClass.NONE),
    "slo status": (Permission.OBSERVE, AuditClass.NONE),
    "tier check": (Permission.OBSERVE, AuditClass.NONE),
    "slo set": (Permission.OWN, AuditClass.CHANGE),
    "slo report": (Permission.OBSERVE, AuditClass.READ),
    "compliance enable": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "compliance disable": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "compliance status": (Permission.OWN, AuditClass.READ),
    "compliance report": (Permission.OWN, AuditClass.READ),
    "compliance grant": (Permission.OWN, AuditClass.CHANGE),
    "compliance revoke": (Permission.OWN, AuditClass.CHANGE),
    "retention set": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "retention hold": (Permission.OWN, AuditClass.CHANGE),
    "retention release": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "retention show": (Permission.OWN, AuditClass.READ),
    "audit status": (Permission.OBSERVE, AuditClass.NONE),
    "audit ls": (Permission.OWN, AuditClass.READ),
    "audit verify": (Permission.OWN, AuditClass.READ),
    "audit export": (Permission.OWN, AuditClass.READ),
    "audit failures": (Permission.OWN, AuditClass.READ),
    "audit set": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "audit acknowledge": (Permission.OWN, AuditClass.CHANGE),
    "audit sink add": (Permission.OWN, AuditClass.CHANGE),
    "audit sink ls": (Permission.OWN, AuditClass.NONE),
    "audit sink rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "alert ls": (Permission.OBSERVE, AuditClass.NONE),
    "alert history": (Permission.OBSERVE, AuditClass.NONE),
    "alert ack": (Permission.OPERATE, AuditClass.CHANGE),
    "alert silence": (Permission.OWN, AuditClass.CHANGE),
    "alert unsilence": (Permission.OWN, AuditClass.CHANGE),
    "alert test": (Permission.OPERATE, AuditClass.CHANGE),
    "alert rules": (Permission.OBSERVE, AuditClass.NONE),
    "alert rule set": (Permission.OWN, AuditClass.CHANGE),
    "alert rule rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "alert receiver add": (Permission.OWN, AuditClass.CHANGE),
    "alert receiver ls": (Permission.OBSERVE, AuditClass.NONE),
    "alert receiver rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "backup create": (Permission.OWN, AuditClass.READ),
    "backup ls": (Permission.OWN, AuditClass.READ),
    "backup verify": (Permission.OWN, AuditClass.READ),
    "backup restore": (Permission.OWN, AuditClass.CHANGE),
    "backup prune": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "backup export": (Permission.OWN, AuditClass.READ),
    "backup key": (Permission.OWN, AuditClass.READ),
    "recover": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "node set-address": (Permission.OWN, AuditClass.CHANGE),
    "lock ls": (Permission.OBSERVE, AuditClass.NONE),
    "cve scan": (Permission.OWN, AuditClass.CHANGE),
    "cve import": (Permission.OWN, AuditClass.CHANGE),
    "cve report": (Permission.OWN, AuditClass.READ),
    "cve status": (Permission.OBSERVE, AuditClass.NONE),
    "cve ignore": (Permission.OWN, AuditClass.CHANGE),
    "cve unignore": (Permission.OWN, AuditClass.CHANGE),
    "security audit": (Permission.OWN, AuditClass.CHANGE),
    "security report": (Permission.OWN, AuditClass.READ),
    "security rules": (Permission.OBSERVE, AuditClass.NONE),
    "sbom": (Permission.OWN, AuditClass.READ),
    "drill ls": (Permission.OBSERVE, AuditClass.NONE),
    "drill run": (Permission.OWN, AuditClass.CHANGE),
    "drill report": (Permission.OWN, AuditClass.READ),
    "runbook ls": (Permission.OWN, AuditClass.READ),
    "runbook run": (Permission.OWN, AuditClass.CHANGE),
    "runbook history": (Permission.OWN, AuditClass.READ),
    "upgrade preflight": (Permission.OWN, AuditClass.READ),
    "upgrade start": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "upgrade rollback": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "upgrade finalize": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "ca status": (Permission.OBSERVE, AuditClass.NONE),
    "metrics write": (Permission.OBSERVE, AuditClass.NONE),
    "health": (Permission.OBSERVE, AuditClass.NONE),
    "health detail": (Permission.OBSERVE, AuditClass.NONE),
    "health mute": (Permission.OPERATE, AuditClass.CHANGE),
    "health unmute": (Permission.OPERATE, AuditClass.CHANGE),
    "top": (Permission.OBSERVE, AuditClass.NONE),
    "delays": (Permission.OBSERVE, AuditClass.NONE),
    "ui": (Permission.OBSERVE, AuditClass.READ),
    "audit directory add": (Permission.OWN, AuditClass.CHANGE),
    "audit directory ls": (Permission.OWN, AuditClass.NONE),
    "audit directory rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "user add": (Permission.OWN, AuditClass.CHANGE),
    "user replication enable": (Permission.OWN, AuditClass.CHANGE),
    "user replication disable": (Permission.OWN, AuditClass.CHANGE),
    "user replication status": (Permission.OWN, AuditClass.READ),
    "user ls": (Permission.OWN, AuditClass.READ),
    "suspended ls": (Permission.OWN, AuditClass.READ),
    "user rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "suspended rm": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "suspended resume": (Permission.OWN, AuditClass.DESTRUCTIVE),
    "user credential add": (Permission.OWN, AuditClass.CHANGE),
    "user credential ls": (Permission.OWN, AuditClass.READ),
    "user credential revoke": (Permission.OWN, AuditClass.DESTRUCTIVE),
}
# A login link outlives its user's credentials, and a diff shows files regardless of their modes.
LOCAL_ONLY = {"key generate", "key rotate", "conflict extract"}  # they use key sources on the daemon's host
FOR_ADMINS_ONLY = {"ui", "conflict diff"}
FOR_AUDITORS = {
    *("sql", "usage"),
    "audit ls",
    "audit verify",
    "audit failures",
    "audit sink ls",
    "audit directory ls",
    "compliance status",
    "compliance report",
    "security report",
}
FOR_NO_ROLE = {"alert receiver add", "audit export", "audit sink add"}  # they use files on the daemon's host


def is_allowed(role: Role, name: str) -> bool:
    """Whether a role is meant to run a command."""
    if name in LOCAL_ONLY:
        return False
    if name in FOR_AUDITORS | FOR_NO_ROLE:
        return name in FOR_AUDITORS and role in {Role.AUDITOR, Role.ADMIN}
    permission = Permission.OWN if name in FOR_ADMINS_ONLY else MATRIX[name][0]
    return (
        role
        in {
            Permission.OBSERVE: {Role.VIEWER, Role.AUDITOR, Role.OPERATOR, Role.ADMIN},
            Permission.OPERATE: {Role.OPERATOR, Role.ADMIN},
            Permission.OWN: {Role.ADMIN},
        }[permission]
    )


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
