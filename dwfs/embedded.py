"""Starts the local daemon when nobody listens: the embedded default.

`dwd serve --background` does the work; it returns once the daemon serves, and says why if it does not.
The first start makes the volume if it is not there. A later one is a recovery.
"""

import subprocess
import sys
from typing import Final

import msgspec
import trio

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import DataBusy, Fault, Refusal
from dwfs.config import VolumeOptions
from dwfs.connecting import DaemonBusy
from dwfs.starting import environment

_START_S_MAX: Final = 60.0  # replaying a long log takes its time
_SAID_BYTES_MAX: Final = 4096
_REFUSED: Final = 3  # an exit code of dwd, see dwd --help


class DaemonNotStarted(Fault):
    """The local daemon could not be started."""

    code = "daemon-not-started"


class DaemonRefused(Refusal):
    """The local daemon declines to serve this folder as asked; the text has its own code."""

    code = "daemon-refused"


class _Said(msgspec.Struct, frozen=True):
    code: str
    message: str
    remedy: str


class _SaidError(msgspec.Struct, frozen=True):
    error: _Said


class EmbeddedDaemon:
    """How to start it."""

    def __init__(self, volume: VolumeOptions) -> None:
        self._volume = volume
        self._restart = False

    async def start(self) -> None:
        """Start it, and return when it serves.

        Raises:
            DaemonNotStarted, DaemonRefused: with what the daemon said. DaemonBusy: another has the folder.
        """
        command = [sys.executable, "-m", "dwd", "serve", "--background", "--json", *self._arguments()]
        try:
            with trio.fail_after(_START_S_MAX):
                done = await trio.run_process(
                    command, capture_stdout=True, capture_stderr=True, check=False, cwd="/", env=environment()
                )
        except trio.TooSlowError:
            raise DaemonNotStarted(f"dwd serve did not come up within {_START_S_MAX:.0f} s") from None
        except OSError as error:
            raise DaemonNotStarted(f"dwd serve could not be run: {error.strerror}") from error
        if done.returncode:
            raise _failure(done)
        self._restart = True

    def welcomed(self) -> None:
        """A daemon serves us: the next start is a recovery."""
        self._restart = True

    def _arguments(self) -> list[str]:
        """A volume that exists knows its bricks and its protection, unless its data folder was lost meanwhile."""
        volume = self._volume
        arguments = ["--data", str(volume.data)]
        if self._restart:
            arguments.append("--existing")  # its identity may vanish at this moment: no other volume may take its place
            if (volume.data / "identity").exists():
                return arguments
        return arguments + volume.shape()


def _failure(done: "subprocess.CompletedProcess[bytes]") -> DaemonNotStarted | DaemonRefused | DaemonBusy:
    try:
        said = msgspec.json.decode(done.stdout, type=_SaidError).error
    except UNDECODABLE:
        text = (done.stderr or done.stdout)[-_SAID_BYTES_MAX:].decode(errors="replace").strip()
        return DaemonNotStarted(text or f"dwd serve ended with {done.returncode}")
    text = f"dwd: {said.message} [{said.code}]; {said.remedy}"
    if done.returncode != _REFUSED:
        return DaemonNotStarted(text)
    return DaemonBusy(text) if said.code == DataBusy.code else DaemonRefused(text)
