"""The export of audit records to rsyslog and to a webhook."""

import json
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer

import jsonschema
import pytest
from ocsf_json_schema import OcsfJsonSchemaEmbedded, get_ocsf_schema

from dwd.security.audit.core.records import Record
from dwd.security.audit.core.siem import OCSF_VERSION, Reporter, formatted
from tests.gateway.harness import self_signed
from tests.harness.ports import free_port
from tests.mount.volume import ROOT, wait_until
from tests.security.audit.harness import codes, records, serve, submit

REPORTER = Reporter("host", "1.0", "dwfs/00/1/abc")
daemon = pytest.mark.slow


class Rsyslog:
    """Debian's rsyslogd on loopback, with the configuration that the guide prints."""

    def __init__(self, directory, *, tls):
        self.program = shutil.which("rsyslogd", path="/usr/sbin:/usr/bin") or pytest.skip("rsyslog is not installed")
        directory.mkdir()
        self.directory, self.port, self.output = directory, free_port(), directory / "events"
        self.certificate, self.key = self_signed(directory)
        text = re.search(r"```\n(global.*?)```", (ROOT / "docs/guides/audit.md").read_text(), re.DOTALL)[1]
        text = re.sub(r"/etc/rsyslog.d/(ca|cert).pem", str(self.certificate), text)
        text = text.replace("/etc/rsyslog.d/key.pem", str(self.key)).replace(
            "/var/log/dwfs-audit.jsonl", str(self.output)
        )
        text = text.replace('port="6514"', f'address="127.0.0.1" port="{self.port}"')
        (directory / "conf").write_text(text if tls else re.sub(r' streamDriver\.\w+="[^"]*"', "", text))
        self.output.touch()
        self.start()

    def start(self):
        with (self.directory / "log").open("ab") as log:
            command = [self.program, "-n", "-f", self.directory / "conf", "-iNONE"]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until(self._listens, "rsyslogd listens")

    def _listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self, number=signal.SIGKILL):
        self.process.send_signal(number)
        self.process.wait()

    def numbers(self):
        return {int(n) for n in re.findall(r'(?:"uid":"|externalId=)[0-9a-f]{16}-(\d+)[" ]', self.output.read_text())}


@pytest.fixture
def receivers(tmp_path):
    started = {"tls": Rsyslog(tmp_path / "tls", tls=True), "tcp": Rsyslog(tmp_path / "tcp", tls=False)}
    yield started
    for receiver in started.values():
        receiver.stop()


def sinks(volume):
    return {row["name"]: row for row in volume.request("audit sink ls")["sinks"]}


@daemon
def test_rsyslog_gets_every_event_although_it_is_restarted_and_killed(receivers, volumes):
    volume, tls, tcp = serve(volumes()), receivers["tls"], receivers["tcp"]
    files = ("--ca-file", tls.certificate, "--cert-file", tls.certificate, "--key-file", tls.key)
    volume.request("audit sink add", "tls", f"tls://127.0.0.1:{tls.port}", *files)
    volume.request("audit sink add", "tcp", f"tcp://127.0.0.1:{tcp.port}", "--format", "cef")

    def stream(seconds):
        for _ in range(int(seconds * 20)):
            submit(volume.data, [b"/file"] * 20, time.time_ns() // 1_000_000)
            time.sleep(0.05)

    def all_received_more(before):
        stream(0.1)
        return all(len(receiver.numbers()) > before[name] for name, receiver in receivers.items())

    stream(1)
    for number in (signal.SIGTERM, signal.SIGKILL):
        if number == signal.SIGKILL:  # events sent now stay in the receiver's socket buffer and are lost
            wait_until(
                partial(all_received_more, {name: len(receiver.numbers()) for name, receiver in receivers.items()}),
                "both receive",
            )
            for receiver in receivers.values():
                receiver.process.send_signal(signal.SIGSTOP)
            stream(0.5)
        for receiver in receivers.values():
            receiver.stop(number)
            receiver.start()
        stream(0.5)
    wait_until(lambda: not any(row["pending"] for row in sinks(volume).values()), "everything is confirmed")
    everything = set(range(volume.request("audit status")["records"]))
    assert len(everything) > 800
    assert tls.numbers() == tcp.numbers() == everything
    assert json.loads(tls.output.read_text().splitlines()[0])["api"]["operation"] == "audit sink add"


@daemon
@pytest.mark.long
def test_nothing_is_confirmed_without_mutual_trust(receivers, volumes):
    volume, tls = serve(volumes()), receivers["tls"]
    url = f"tls://127.0.0.1:{tls.port}"
    volume.request("audit sink add", "anonymous", url, "--ca-file", tls.certificate)
    volume.request("audit sink add", "distrustful", url, "--ca-file", receivers["tcp"].certificate)
    wait_until(lambda: all(row["problem"] for row in sinks(volume).values()), "both fail")
    time.sleep(8)
    assert "CERTIFICATE_VERIFY_FAILED" in sinks(volume)["distrustful"]["problem"]
    assert ({row["pending"] for row in sinks(volume).values()}, tls.numbers()) == ({2}, set())


@pytest.mark.long
@daemon
def test_a_webhook_resumes_from_its_cursor_and_its_lag_is_a_finding(volumes, tmp_path):
    received, status = [], [200]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, reply_status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), status[0]
            if reply_status == 200 and self.headers["Authorization"] == "Bearer planted":
                received.extend(event["unmapped"]["seq"] for event in body)
            self.send_response(reply_status)
            self.end_headers()

        def log_message(self, *_):
            pass

    volume = serve(volumes())
    (auth := tmp_path / "auth").write_text("Bearer planted\n")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/events"
            volume.request("audit sink add", "hook", url, "--auth-file", auth)
            wait_until(lambda: received and not sinks(volume)["hook"]["pending"], "the first event is delivered")
            status[0] = 503
            submit(volume.data, [b"/old"] * 5, time.time_ns() // 1_000_000 - 120_000)
            wait_until(lambda: "503" in sinks(volume)["hook"]["problem"], "the failure is shown")
            assert "DWFS_SIEM_LAGS" in codes(volume)
            assert records(volume, "--action", "DWFS_SIEM_LAGS")
            volume.kill_daemon()
            status[0] = 200
            serve(volume).request("volume show")
            wait_until(
                lambda: received == list(range(volume.request("audit status")["records"])), "the rest is delivered"
            )
            for bad in (["ftp://127.0.0.1"], ["https://me:planted@127.0.0.1/"], ["tls://127.0.0.1", "--ca-file", auth]):
                assert volume.request("audit sink add", "bad", *bad, check=False)["error"]["code"] == "bad-config"
            assert "planted" not in json.dumps(records(volume))
            volume.request("audit sink rm", "hook", "--yes")
            wait_until(lambda: not list((volume.data / "audit").glob("sink-*")), "the cursor is removed")
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("auth", "authentication"),
        ("finding", "detection_finding"),
        ("access", "api_activity"),
        ("system", "api_activity"),
        ("admin", "api_activity"),
    ],
)
def test_ocsf_events_match_the_schema(kind, name):
    schema = OcsfJsonSchemaEmbedded(get_ocsf_schema(version=OCSF_VERSION)).get_class_schema(name)
    full = {"user": "u", "source": "::1", "via": "s3", "path": "/p", "outcome": "EACCES", "detail": {"text": "t"}}
    for fields in ({"action": "other"}, {"action": "get_object", **full}):
        event = json.loads(formatted(Record(kind=kind, seq=7, time_ms=1, **fields), "ocsf", REPORTER))
        jsonschema.Draft202012Validator(schema).validate(event)
        assert event["metadata"]["uid"] == "abc-7"


def test_a_path_cannot_add_fields_to_a_cef_event():
    record = Record(kind="access", seq=7, action="a|b", path="/x suser=root\\x0a", source="10.0.0.1", time_ms=1)
    assert formatted(record, "cef", REPORTER) == (
        rb"CEF:0|DataWarehouse FS|dwd|1.0|access|a\|b|1|externalId=abc-7 rt=1 dvchost=host act=a|b outcome=ok "
        rb"src=10.0.0.1 filePath=/x suser\=root\\x0a"
    )
