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

from tests.harness.time_limits import HANG_S
from tests.mount.volume import wait_until


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def server_tls(directory):
    """Return a server context for 127.0.0.1, and the file with its certificate."""
    certificate, key = directory / "receiver.pem", directory / "receiver.key"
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


class _Listener(socket.socket):
    """Records the connections that it accepts, including those whose TLS handshake fails."""

    def __init__(self):
        super().__init__()
        self.bind(("127.0.0.1", 0))
        self.connections = []

    def accept(self):
        connection, address = super().accept()
        self.connections.append(connection)
        return connection, address

    def open_connections(self):
        return [connection for connection in self.connections if connection.fileno() >= 0]


class _MailController(Controller):
    """Closes its connections before it stops its event loop. The base class abandons them."""

    def __init__(self, handler, **options):
        self.listener = _Listener()
        super().__init__(handler, *self.listener.getsockname(), **options)

    def _create_server(self):
        return self.loop.create_server(self._factory_invoker, sock=self.listener, ssl=self.ssl_context)

    def drain(self, grace_s):
        """Stop accepting, wait for the clients to disconnect, and return how many had to be disconnected."""
        refusing = threading.Event()
        self.loop.call_soon_threadsafe(lambda: (self.loop.remove_reader(self.listener), refusing.set()))
        refusing.wait()
        deadline = time.monotonic() + grace_s
        while (left := self.listener.open_connections()) and time.monotonic() < deadline:
            time.sleep(0.01)
        for connection in left:
            with suppress(OSError):  # it has just been closed
                connection.shutdown(socket.SHUT_RDWR)
        wait_until(lambda: not self.listener.open_connections(), "the mail server closes its connections")
        return len(left)


@contextmanager
def mail_server(tls, *, implicit=False, grace_s=20):
    """Yield the port of a server that accepts ops:hunter2, and its messages. Fails if a client stays connected."""
    messages = []

    class Handler:
        async def handle_DATA(self, server, session, envelope):  # noqa: N802
            messages.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
            return "250 OK"

    def authenticate(server, session, envelope, mechanism, given):
        return AuthResult(success=(given.login, given.password) == (b"ops", b"hunter2"), handled=False)

    tls_options = (
        {"ssl_context": tls, "auth_require_tls": False} if implicit else {"tls_context": tls, "auth_required": True}
    )
    controller = _MailController(Handler(), authenticator=authenticate, **tls_options)
    controller.start()
    try:
        yield controller.port, messages
    finally:
        left_open = controller.drain(grace_s)
        controller.stop()
    assert not left_open, "a client did not close its SMTP connection"


@contextmanager
def alertmanager(directory):
    """Yield the URL of an Alertmanager, and a function that returns its active alerts."""
    config, address = directory / "alertmanager.yml", f"127.0.0.1:{free_port()}"
    config.write_text("route: {receiver: none}\nreceivers: [{name: none}]\n")
    command = ["prometheus-alertmanager", f"--config.file={config}", f"--storage.path={directory / 'alertmanager'}"]
    command += [f"--web.listen-address={address}", "--cluster.listen-address="]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def active():
        with suppress(OSError), opener.open(f"http://{address}/api/v2/alerts", timeout=HANG_S) as response:
            return {alert["labels"]["alertname"]: alert for alert in json.load(response)}
        return None

    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: active() is not None, "Alertmanager listens")
            yield f"http://{address}", active
        finally:
            process.kill()
