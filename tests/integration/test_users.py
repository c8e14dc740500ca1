"""Users, credentials and delegated admin calls on a real daemon."""

import json
import time
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from dwd.cli.admin_client import open_admin
from dwd.codec.frame import encode_header
from dwd.model.identity import Identity, Role
from dwd.system.host.unix_socket import connect
from dwd.wire.admin import users
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.admin.metrics import METRICS_SHOW, MetricsShowRequest
from dwd.wire.admin.protocol import SOCKET_NAME, Call, Failed, encode_call
from dwd.wire.admin.registry import COMMANDS_BY_NAME, STATUS, StatusRequest
from dwd.wire.admin.users import CREDENTIAL_CACHE_S, CREDENTIAL_LOOKUP, CredentialRequest, UserAddRequest
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.unit.wire.admin.role_matrix import is_allowed

pytestmark = pytest.mark.slow


class Invalid(Request, frozen=True):
    """Arguments that no command accepts, so that an authorized call has no effect."""

    surely_not: int = 1


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    made = Daemon(tmp_path_factory.mktemp("users") / "data")
    try:
        yield made.start()
    finally:
        made.end()


def call(daemon: Daemon, command: AnyAdminCommand, request: Request, user: str | None = None) -> Any:
    with open_admin(daemon.data) as connection:
        return connection.call(command, request, lambda _: None, user)


def code(reply: object) -> str:
    return reply.code if isinstance(reply, Failed) else "ok"


def run(daemon: Daemon, *arguments: object) -> Any:
    done = dwd(*arguments, "--data", daemon.data, "--json")
    assert done.code == 0, done
    return json.loads(done.out)


def lookup(daemon: Daemon, **fields: str) -> Any:
    return call(daemon, CREDENTIAL_LOOKUP, CredentialRequest(**fields))


def rejected(daemon: Daemon) -> dict[str, float]:
    rows = call(daemon, METRICS_SHOW, MetricsShowRequest()).series
    return {
        row.labels["reason"]: row.value
        for row in rows
        if row.metric == "dwfs_input_rejected_total" and row.labels["boundary"] == "admin"
    }


def test_credentials_can_be_rotated_and_revoked(daemon: Daemon) -> None:
    first = run(daemon, "user", "add", "ann", "--uid", 1000, "--groups", "7, 5")
    assert first["expires"] == pytest.approx(time.time() + 90 * 86_400, abs=60)
    second = run(daemon, "user", "credential", "add", "ann", "--expires", "never")
    daemon.restart()
    for credential in (first, second):
        by_token, by_key = (
            lookup(daemon, token=credential["token"]),
            lookup(daemon, access_key=credential["access_key"]),
        )
        assert by_token.identity == by_key.identity == Identity("ann", 1000, 1000, (5, 7), Role.USER)
        assert (by_token.secret_key, by_key.secret_key) == ("", credential["secret_key"])

    shown = json.dumps([run(daemon, "user", "ls"), run(daemon, "user", "credential", "ls", "ann")]) + daemon.log()
    assert first["access_key"] in shown
    assert first["token"] not in shown
    assert first["secret_key"] not in shown
    stored = b"".join(path.read_bytes() for path in daemon.data.rglob("*") if path.is_file())
    assert first["access_key"].encode() in stored
    assert first["token"][-64:].encode() not in stored

    call(daemon, users.USER_RM, users.UserRemoveRequest(name="ann", dry_run=True))
    for command, request, gone, valid in (
        (users.CREDENTIAL_REVOKE, users.CredentialRevokeRequest(access_key=first["access_key"]), first, "ok"),
        (users.USER_RM, users.UserRemoveRequest(name="ann"), second, "unauthenticated"),
    ):
        began = time.monotonic()
        assert code(call(daemon, command, request)) == "ok"
        assert time.monotonic() - began >= CREDENTIAL_CACHE_S
        assert code(lookup(daemon, token=gone["token"])) == "unauthenticated"
        assert code(lookup(daemon, access_key=gone["access_key"])) == "unauthenticated"
        assert code(lookup(daemon, token=second["token"])) == valid
    call(daemon, users.USER_ADD, UserAddRequest(name="ann", uid=1000))
    assert code(lookup(daemon, token=second["token"])) == "unauthenticated"


def test_wrong_and_expired_credentials_are_rejected_and_counted(daemon: Daemon) -> None:
    issued = call(daemon, users.USER_ADD, UserAddRequest(name="brief", uid=1, expires="1s"))
    began = time.time()
    assert began + lookup(daemon, token=issued.token).valid_s <= issued.expires
    before = rejected(daemon)["unauthenticated"]
    wrong = ({}, {"token": issued.token[:-64] + "0" * 64}, {"token": issued.access_key}, {"access_key": "é\0"})
    assert {code(lookup(daemon, **fields)) for fields in wrong} == {"unauthenticated"}
    assert rejected(daemon)["unauthenticated"] == before + len(wrong)
    wait_until(lambda: time.time() >= issued.expires)
    assert "expired" in lookup(daemon, token=issued.token).message


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"name": "a/b"}, "user name"),
        ({"name": "a\n"}, "user name"),
        ({"uid": -1}, "uid -1"),
        ({"gid": 2**32 - 1}, "gid 4294967295"),
        ({"groups": "wheel"}, "numeric group ids"),
        ({"groups": ",".join(map(str, range(200)))}, "128 supplementary groups"),
        ({"expires": "soon"}, "duration"),
    ],
)
def test_invalid_users_are_refused(daemon: Daemon, fields: dict[str, Any], cause: str) -> None:
    assert cause in call(daemon, users.USER_ADD, UserAddRequest(**{"name": "bad", "uid": 1} | fields)).message


def test_names_are_unique_and_credentials_limited(daemon: Daemon) -> None:
    replies = [call(daemon, users.USER_ADD, UserAddRequest(name="many", uid=uid)) for uid in (1, 2)]
    replies += [call(daemon, users.CREDENTIAL_ADD, users.CredentialAddRequest(name="many")) for _ in range(16)]
    assert [code(reply) for reply in replies] == ["ok", "name-taken", *["ok"] * 15, "refused"]


@pytest.mark.parametrize("role", Role)
def test_every_role_against_every_command(daemon: Daemon, role: Role) -> None:
    name = f"the-{role}"
    call(daemon, users.USER_ADD, UserAddRequest(name=name, uid=0, role=role.value))
    for command in COMMANDS_BY_NAME.values():
        as_owner = code(call(daemon, command, Invalid()))
        assert as_owner in {"bad-request", "unknown-verb"}  # some commands run only in the command line
        expected = as_owner if is_allowed(role, command.name) or as_owner == "unknown-verb" else "not-permitted"
        assert code(call(daemon, command, Invalid(), name)) == expected, command.name
    assert code(call(daemon, CREDENTIAL_LOOKUP, CredentialRequest(token="x"), name)) == "not-permitted"
    assert (code(call(daemon, STATUS, StatusRequest(), name)) == "ok") == is_allowed(role, "status")
    assert f"audit user ls by user {name} through uid" in daemon.log()
    assert all(rejected(daemon)[reason] for reason in ("not-permitted", "unknown", "invalid-arguments"))


@pytest.mark.parametrize("name", ["", "nobody", "forged\nline"])
def test_an_unknown_user_does_not_act_as_the_owner(daemon: Daemon, name: str) -> None:
    assert code(call(daemon, users.USER_LS, users.UserListRequest(), name)) == "not-permitted"
    assert "forged" not in daemon.log()


def test_a_daemon_without_users_cannot_decode_a_delegated_call() -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(encode_call(STATUS, StatusRequest(), user="ann"), type=Call)


def test_malformed_calls_are_counted(daemon: Daemon) -> None:
    before = rejected(daemon)["malformed"]
    with connect(daemon.data, SOCKET_NAME, 10) as raw:
        raw.sendall(encode_header(1, 1, 0) + b"x")
        assert raw.recv(4096)
    assert rejected(daemon)["malformed"] == before + 1
