"""A stand-in for a service manager.

`supervisor.py run CONTROL COMMAND...` runs a command as systemd would, until it is terminated.
`supervisor.py restart CONTROL` stops the command, starts it again and returns. It is not started while the file
CONTROL.delay exists.
"""

import signal
import socket
import subprocess
import sys
import time
from pathlib import Path


def _run(control: socket.socket, command: list[str]) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    control.listen()
    client = None
    while True:
        service = subprocess.Popen(["sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh", *command])
        try:
            if client is not None:
                client.close()
            client, _ = control.accept()
        finally:
            service.terminate()
            service.wait()
        delay = Path(control.getsockname() + ".delay")
        while delay.exists():
            time.sleep(0.05)


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as channel:
        if sys.argv[1] == "run":
            channel.bind(sys.argv[2])
            _run(channel, sys.argv[3:])
        else:
            channel.connect(sys.argv[2])
            channel.recv(1)
