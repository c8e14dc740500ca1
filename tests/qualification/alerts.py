"""A webhook receiver on the loopback interface of each host."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.harness.forwarder import in_namespace

_ADDRESS = ("127.0.0.1", 9095)
RECEIVER_URL = f"http://{_ADDRESS[0]}:{_ADDRESS[1]}/"


def receive_alerts(host, record):
    """Append each alert that a host sends to a record."""

    class Handler(BaseHTTPRequestHandler):
        timeout = 5

        def do_POST(self):
            notice = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            for alert in notice["alerts"]:
                record.add("alert", host=host.name, volume=notice["volume"], **alert)
            self.send_response(204)
            self.end_headers()

        def log_message(self, *arguments):
            """The record replaces the access log."""

    server = in_namespace(host.namespace, HTTPServer, _ADDRESS, Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
