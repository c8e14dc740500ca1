"""Receivers of alerts on loopback: a webhook, a mail server and Debian's Alertmanager."""

import email
import email.policy
import json
import socket
import ssl
import subprocess
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from tests.mount.volume import wait_until


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def server_tls(folder):
    """Return a server context for 127.0.0.1, and the file with its certificate."""
    certificate, key = folder / "receiver.pem", folder / "receiver.key"
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    command += ["-subj", "/CN=receiver", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    subprocess.run(command, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context, certificate


class Webhook(ThreadingHTTPServer):
    """Records each notice that it accepts. Paths that begin with /broken get status 500."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.notices = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def alerts(self, rule, status, receiver="hook"):
        """Return the matching alerts, each with the time of its arrival."""
        return [
            alert | {"at": notice["at"]}
            for notice in self.notices
            for alert in notice["alerts"]
            if (notice["receiver"], alert.get("rule"), alert["status"]) == (receiver, rule, status)
        ]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_broken = self.path.startswith("/broken")
        if not is_broken:
            seen = {"path": self.path, "authorization": self.headers["Authorization"], "at": time.monotonic()}
            self.server.notices.append(body | seen)
        self.send_response(500 if is_broken else 204)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def mail_server(tls, *, implicit=False):
    """Yield the port of a server that accepts ops:hunter2, and its messages."""
    messages = []

    class Handler:
        async def handle_DATA(self, server, session, envelope):  # noqa: N802
            messages.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
            return "250 OK"

    def authenticate(server, session, envelope, mechanism, given):
        return AuthResult(success=(given.login, given.password) == (b"ops", b"hunter2"), handled=False)

    how = {"ssl_context": tls, "auth_require_tls": False} if implicit else {"tls_context": tls, "auth_required": True}
    controller = Controller(Handler(), "127.0.0.1", free_port(), authenticator=authenticate, **how)
    controller.start()
    try:
        yield controller.port, messages
    finally:
        controller.stop()


@contextmanager
def alertmanager(folder):
    """Yield the URL of an Alertmanager, and a function that returns its active alerts."""
    config, address = folder / "alertmanager.yml", f"127.0.0.1:{free_port()}"
    config.write_text("route: {receiver: none}\nreceivers: [{name: none}]\n")
    command = ["prometheus-alertmanager", f"--config.file={config}", f"--storage.path={folder / 'alertmanager'}"]
    command += [f"--web.listen-address={address}", "--cluster.listen-address="]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def active():
        with suppress(OSError), opener.open(f"http://{address}/api/v2/alerts", timeout=5) as response:
            return {alert["labels"]["alertname"]: alert for alert in json.load(response)}
        return None

    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: active() is not None, "Alertmanager listens")
            yield f"http://{address}", active
        finally:
            process.kill()
