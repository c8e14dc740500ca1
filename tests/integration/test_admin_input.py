"""Units on the command line, `dwd config check` against `dwd serve`, and bad text on the admin socket."""

import json
import math
import os
import re
from pathlib import Path
from urllib.request import urlopen

import msgspec
import pytest

from dwd.cli.admin_client import open_admin
from dwd.cli.main import main
from dwd.wire.admin.parameters import parameters
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from tests.harness.time_limits import HANG_S
from tests.integration.daemon import Daemon, dwd

_TEXTS = ("../../x", "<b>&amp;]]>", "$(id);`id`", "*)(uid=*", "a\r\nb\x1b[2J", "\\x00", "\\ud800", "n" * 5000)


@pytest.mark.parametrize(
    "setting",
    [
        'admin_group = "nosuch"',
        'admin_group = "a\\u0000b"',
        'bricks = 3\nprotection = "rs:4+2"',
        'brick_paths = ["../b", "../b/c"]',
        'brick_paths = ["/dev/null/b"]',
        f'brick_paths = ["{"n" * 300}"]',
    ],
    ids=lambda text: text[:30],
)
def test_config_check_and_serve_refuse_the_same_settings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], setting: str
) -> None:
    """Both give the same error, and neither creates anything."""
    data = tmp_path / "data"
    data.mkdir()
    (data / "dwd.toml").write_text(setting)
    served = dwd("serve", "--json", "--data", data, timeout_s=20)
    assert main(["config", "check", "--json", "--data", str(data)]) == served.code != 0
    assert json.loads(capsys.readouterr().out) == json.loads(served.out)
    assert sorted(tmp_path.rglob("*")) == [data, data / "dwd.toml"]


def test_config_check_reports_the_warnings_that_serve_would_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Unusable metrics settings are warnings. A data directory that cannot be created is an error."""
    (tmp_path / "dwd.toml").write_text('metrics_token_file = "absent"\nmetrics_tls = true\n')
    assert main(["config", "check", "--json", "--data", str(tmp_path)]) == 1
    assert re.search("absent: cannot be read.*no certificates", json.loads(capsys.readouterr().out)["warning"])
    assert main(["config", "check", "--data", str(tmp_path / "dwd.toml")]) == 4
    assert "specify a writable directory" in capsys.readouterr().err


def test_command_line_options_accept_units(
    daemon: Daemon, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bare numbers keep their meaning, and the reply shows the unit."""
    monkeypatch.setenv("HOME", str(daemon.data.parent))

    def run(*arguments: str, code: int = 0) -> str:
        assert main([*arguments, f"--data=~/{daemon.data.name}"]) == code
        return "".join(capsys.readouterr())

    assert re.search(r"configured limit +50 B/s", run("heal", "set", "--rate", "50"))
    report = json.loads(run("heal", "set", "--rate", "50M/s", "--deadline", "1h", "--json"))
    assert (report["rate_most"], report["deadline"]) == (50 << 20, 3600)
    assert "bits per second" in run("heal", "set", "--rate", "100Mbps", code=2)
    assert "must not exceed" in run("statistics", "x" * 20_000, code=3)
    run("delays", "--last", "5m")
    run("brick", "add", "~/d1")
    assert (daemon.data.parent / "d1/superblock").exists()


@pytest.mark.long
def test_bad_text_in_any_argument_is_handled_safely(daemon: Daemon) -> None:
    """NUL is rejected and counted before any handler runs. Other text gets a reply that is safe to print."""
    rejected = 0
    with open_admin(daemon.data) as connection:
        for command in COMMANDS_BY_NAME.values():
            fields = parameters(command.request)
            usual = {
                parameter.name: parameter.choices[0]
                if parameter.choices
                else "/"
                if parameter.path
                else parameter.kind(1)
                for parameter in fields
                if parameter.required
            }
            for field in (
                parameter for parameter in fields if parameter.kind in {str, float} and not parameter.choices
            ):
                for text in (math.nan, math.inf, 1e300) if field.kind is float else ("a\0b", *_TEXTS):
                    value = (
                        f"{daemon.data}/../a/b/{text}" if field.name == "folder" else f"/{text}" if field.path else text
                    )
                    given = usual | {field.name: value}
                    given |= {
                        parameter.name: [given[parameter.name]]
                        for parameter in fields
                        if parameter.many and parameter.name in given
                    }
                    if command.name == "backup create" and text != "a\0b":  # it lasts until the caller disconnects
                        continue
                    try:
                        request = msgspec.convert(given, command.request)
                    except msgspec.ValidationError:
                        continue
                    reply = connection.call(command, request, lambda _: None)
                    if isinstance(reply, Failed):
                        assert reply.message.isprintable(), (command.name, field.name)
                        if reply.code == "unknown-verb":  # the command line performs it
                            break
                        rejected += "contains a NUL" in reply.message
                    if text == "a\0b":
                        assert isinstance(reply, Failed)
                        assert re.match(f"{field.name} .*contains a NUL", reply.message), command.name
    log = daemon.log()
    assert rejected > 50
    assert f"rejected admin call `statistics` from uid {os.getuid()} pid {os.getpid()}: nul" in log
    assert "Traceback" not in log
    assert "\x1b" not in log
    with urlopen(json.loads(dwd("status", "--json", "--data", daemon.data).out)["metrics"], timeout=HANG_S) as page:
        assert f'dwfs_input_rejected_total{{boundary="admin",reason="nul"}} {rejected}' in page.read().decode()
