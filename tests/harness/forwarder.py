"""A TCP forwarder. It can listen in a network namespace, and can fall silent."""

import ctypes
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path


def in_namespace(network, function, *arguments):
    """Call a function in a network namespace, to which the sockets that it creates belong."""

    def call():
        if network:
            with Path("/var/run/netns", network).open("rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return function(*arguments)

    with ThreadPoolExecutor(1) as pool:  # only that thread enters the namespace
        return pool.submit(call).result()


class Forwarder:
    def __init__(self, target_port, address=("127.0.0.1", 0), network="", target_host=None):
        """Forward to this process's loopback interface, or to `target_host` as `network` reaches it."""
        self._listener = in_namespace(network, socket.create_server, address)
        self._target_host, self._target_network = (target_host, network) if target_host else ("127.0.0.1", "")
        self.port = self._listener.getsockname()[1]
        self._target_port, self._sockets, self._silent = target_port, [], set()
        threading.Thread(target=self._accept, daemon=True).start()

    def silence(self):
        """Discard the data of the existing connections, which stay open."""
        self._silent.update(self._sockets)

    def close(self):
        for connection in (self._listener, *self._sockets):
            with connection, suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                try:
                    target = (self._target_host, self._target_port)
                    far = in_namespace(self._target_network, socket.create_connection, target)
                except OSError:
                    near.close()
                    continue
                self._sockets += (near, far)
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, target):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 18):
                if source not in self._silent:
                    target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
