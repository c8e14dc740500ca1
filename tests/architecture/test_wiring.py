"""The wiring cannot forget a safeguard: hooks are constructor arguments, and have no default."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "dwd"
# Attributes of other objects that change while a daemon runs. None is a check.
STATE = {
    "app.py": {"stopping", "metrics_at", "metrics_problem", "ui_at"},
    "node.py": {"notices"},
    "ownership.py": {"shipper"},  # a volume moves into or out of PostgreSQL
    "peer_network.py": {"links", "gateway"},  # a standalone node becomes a member; until then it has no connections
    "recovery/recover.py": {"next_number"},
    "recovery/recovered_state.py": {"epoch", "next_number"},
    "standby.py": {"relayed"},  # a count of connections
    "startup.py": {"notices"},
    "wiring/buckets.py": {"limit"},
    "wiring/group.py": {"budget"},
}
SUBSCRIPTIONS = {"on_applied", "on_replaced"}  # a service that follows the log subscribes where it is built
# Functions with a default that permits nothing.
HARMLESS_DEFAULTS = {
    # The default refuses.
    "AdminGateway.role_of", "TlsStream.divert",
    # What a feature offers, not what it needs.
    "Feature.guard", "Feature.wrap", "MonitoringSource.alerts", "MonitoringSource.budgets", "MonitoringSource.readings",
    "MonitoringSource.rows", "MonitoringSource.symptoms",
    # Notifications, for which the listener registers itself.
    "Consensus.on_applied", "GroupStatus.on_alone", "MirroredWal.lost", "SnapshotManager.on_replaced",
    "TlsStream.on_drained",
    # Reports and clocks.
    "ClockSkewMonitor.has_started", "LogFiles.clock", "RateLimit.now", "RemoteStream._on_start", "S3Bucket.on_request",
    "StatusService.defragmentation", "StatusService.migration",
    # The pace and the cost of work.
    "BucketOpener.listed", "Compactor.is_deferred", "FileReader.pause_s", "Health.is_costly",
    "OutboundConnection.unreachable_peers", "Peers.defers",
}  # fmt: skip


def changed_attributes(source: str) -> Iterator[str]:
    """Yield the attributes of objects other than `self` that the source assigns or appends to."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Name(id="setattr") | ast.Attribute(attr="__setattr__")):
                yield "setattr"
            case ast.Attribute(value=owner, attr=name, ctx=ast.Store()) if ast.unparse(owner) != "self":
                yield name
            case ast.Call(func=ast.Attribute(value=ast.Attribute(value=owner, attr=name), attr=method)):
                if method in {"append", "extend", "insert"} and ast.unparse(owner) != "self":
                    yield name


def _defaults(definition: ast.ClassDef) -> Iterator[tuple[str, ast.expr | None, ast.expr | None]]:
    """Yield the name, type and default of the fields, constructor arguments and replaceable attributes."""
    for member in definition.body:
        if isinstance(member, ast.AnnAssign):
            yield ast.unparse(member.target), member.annotation, member.value
        elif isinstance(member, ast.FunctionDef) and member.name == "__init__":
            positional = zip(reversed(member.args.args), reversed(member.args.defaults), strict=False)
            for argument, default in (*positional, *zip(member.args.kwonlyargs, member.args.kw_defaults, strict=True)):
                yield argument.arg, argument.annotation, default
            for statement in member.body:
                match statement:
                    case ast.AnnAssign(target=ast.Attribute(attr=name)) if not name.startswith("_"):
                        yield name, statement.annotation, statement.value


def optional_hooks(source: str) -> Iterator[str]:
    """Yield each function, or list of functions, that a class can be built without."""
    for definition in (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)):
        for name, annotation, default in _defaults(definition):
            if default is None or ast.unparse(default) == "attrs.field(kw_only=True)":
                continue
            declared = ast.unparse(annotation) if annotation else ""
            if isinstance(default, ast.Lambda) or declared.startswith(
                ("Callable", "list[Callable", "Sequence[Callable")
            ):
                yield f"{definition.name}.{name}"


def test_the_daemon_assigns_no_hook_to_an_object_that_is_already_built() -> None:
    """Pass it to the constructor, through a slot of dwd/daemon/wiring/hooks.py if there is a cycle."""
    found = {
        str(path.relative_to(PACKAGE / "daemon")): names
        for path in (PACKAGE / "daemon").rglob("*.py")
        if (names := set(changed_attributes(path.read_text())) - SUBSCRIPTIONS)
    }
    assert found == STATE


def test_no_hook_has_a_default_unless_it_is_known_to_be_harmless() -> None:
    assert {name for path in PACKAGE.rglob("*.py") for name in optional_hooks(path.read_text())} == HARMLESS_DEFAULTS


@pytest.mark.parametrize(
    "source",
    ["gate.check = f", "a, self.gate.check = f, g", "gate.checks += [f]", "gate.checks.append(f)", "setattr(a, b, f)"],
)
def test_each_kind_of_assignment_is_found(source: str) -> None:
    assert list(changed_attributes(source))


@pytest.mark.parametrize(
    "member",
    [
        "check: Callable[[], bool] | None = None",
        "def __init__(self, check: Check = lambda: True): ...",
        "def __init__(self, *, check: Sequence[Callable[[], None]] = ()): ...",
        "def __init__(self): self.check: Callable[[], bool] = allow",
    ],
)
def test_each_kind_of_default_is_found(member: str) -> None:
    assert list(optional_hooks(f"class Gate:\n    {member}")) == ["Gate.check"]
