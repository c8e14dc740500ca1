"""A child process that evaluates expressions on an open file, so that tests can hold locks in several processes."""

import ast
import select
import subprocess
import sys

_PROGRAM = """
import errno, fcntl, mmap, os, signal, struct, sys
from fcntl import *

def reopen(path=sys.argv[1]):
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o666)

def record(command, kind, start=0, length=0, file=None):
    reply = fcntl(fd if file is None else file, command, struct.pack("hhqqi4x", kind, 0, start, length, 0))
    kind, _, start, length, pid = struct.unpack("hhqqi4x", reply)
    return (kind, start, length, pid) if command in (F_GETLK, F_OFD_GETLK) else None

def interrupt(*_):
    raise InterruptedError(errno.EINTR, "")

signal.signal(signal.SIGUSR1, interrupt)
fd = reopen()
print(None, flush=True)
for line in sys.stdin:
    try:
        result = eval(line)
    except OSError as error:
        result = errno.errorcode[error.errno]
    print(repr(result), flush=True)
"""

# For each kind of lock: take it without waiting, wait for it, release it.
KINDS = {
    "flock": ("flock(fd, LOCK_EX | LOCK_NB)", "flock(fd, LOCK_EX)", "flock(fd, LOCK_UN)"),
    "posix": ("record(F_SETLK, F_WRLCK)", "record(F_SETLKW, F_WRLCK)", "record(F_SETLK, F_UNLCK)"),
    "ofd": ("record(F_OFD_SETLK, F_WRLCK)", "record(F_OFD_SETLKW, F_WRLCK)", "record(F_OFD_SETLK, F_UNLCK)"),
}


class Locker:
    """Calling it evaluates an expression and returns its value, or the name of the errno that it failed with."""

    def __init__(self, path):
        command = [sys.executable, "-S", "-c", _PROGRAM, str(path)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        assert self.result() is None

    def __call__(self, expression):
        self.begin(expression)
        return self.result()

    def begin(self, expression):
        self.process.stdin.write(expression.encode() + b"\n")

    def has_result(self, seconds=0.0):
        return bool(select.select([self.process.stdout], [], [], seconds)[0])

    def result(self, seconds=60.0):
        assert self.has_result(seconds), "the call has not returned"
        return ast.literal_eval(self.process.stdout.readline().decode())

    def end(self):
        self.process.kill()
        self.process.communicate()
