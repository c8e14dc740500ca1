"""Asks mounts of this machine, and their daemons, why they are slow. Blocking; no file system of ours is touched.

Rules: nothing waits for ever, for what is asked may be what hangs: a mount has _MOUNT_S to answer and a daemon
_DAEMON_S, and that one does not is an answer, too. That is for the whole answer, which has a greatest length: root asks
mounts of other users, and those can run a program of their own there.
"""

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final, TypeVar

import attrs
import msgspec

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadRequest, DwError, Fault, NotPermitted
from dwd.model.shown import shown_name
from dwd.model.units import KIB, MIB
from dwd.wire.admin import (
    ANSWER_BYTES_MAX,
    SOCKET_NAME,
    Failed,
    Progress,
    Result,
    decode_answer,
    decode_report,
    encode_call,
)
from dwd.wire.reports_delays import DelaysReport
from dwd.wire.verbs_overview import DELAYS, DelaysRequest
from dwfs.judging import Evidence
from dwfs.mounts import TYPES, MountPoint, NotMounted, list_mounts
from dwfs.peers import connect_at, peer_of
from dwfs.slowness import Look, Question, address_of, decode_look

_MOUNT_S: Final = 3.0
_DAEMON_S: Final = 2.0
_LINKS_MAX: Final = 40  # as the kernel follows
_LOOK_BYTES_MAX: Final = 8 * MIB  # refuse; what a mount remembers is about 1 MiB
_SLOW_MAX: Final = 4096  # operations that are judged, the newest: twice what a mount remembers
_GAPS_MAX: Final = 512  # likewise; to judge takes time in proportion to both
_PIECE_BYTES: Final = 256 * KIB
_STATES: Final = {"T": ", which is stopped", "t": ", which a debugger holds", "D": ", which waits for a disk"}

_Answer = TypeVar("_Answer")


class NotAsked(Fault):
    """A mount cannot be asked."""

    code = "mount-not-asked"


@attrs.frozen
class Silent:
    """A mount that does not answer."""

    pid: int


def mounts_of(where: str | None) -> tuple[MountPoint, ...]:
    """The one that a path lies on; None: all of this machine, as far as this process sees them.

    Raises:
        NotMounted: there is none.
    """
    if where is not None:
        return (located(where)[0],)
    found = {mount.device: mount for mount in list_mounts() if mount.type == "fuse.dwfs"}  # at two places: asked once
    if not found:
        raise NotMounted("nothing of ours is mounted on this machine")
    return tuple(found.values())


def located(where: str) -> tuple[MountPoint, tuple[bytes, ...]]:
    """The mount that a path lies on, and the way there from its root. It is not looked into: it may hang.

    Raises:
        NotMounted: it lies on none of ours.
    """
    path: Path | None = Path(os.path.abspath(where))
    for _ in range(_LINKS_MAX):
        if path is None:
            break
        found = _mount_over(path)
        if found is not None:
            return found
        path = _followed(path)
    raise NotMounted(f"{where}: it lies on no mount of ours; `findmnt -t fuse.dwfs` lists them")


def _followed(path: Path) -> Path | None:
    """With the first link in it followed, which is on no mount of ours, for the path is not; None: there is none."""
    for part in (*reversed(path.parents), path):
        with suppress(OSError):
            return Path(os.path.normpath(part.parent / os.readlink(part) / path.relative_to(part)))
    return None


def _mount_over(path: Path) -> tuple[MountPoint, tuple[bytes, ...]] | None:
    over = [mount for mount in list_mounts() if path.is_relative_to(mount.path)]
    found = max(reversed(over), key=lambda mount: len(mount.path.parts), default=None)
    if found is None or found.type not in TYPES:
        return None
    return found, tuple(map(os.fsencode, (found.root / path.relative_to(found.path)).parts[1:]))


def of_each(mounts: Sequence[MountPoint], ask: Callable[[MountPoint], _Answer]) -> tuple[_Answer, ...]:
    """What is found out of each mount; one that cannot be asked is left out beside others.

    Raises:
        DwError: no mount can be asked.
    """
    found: list[_Answer] = []
    failure: DwError = NotMounted("no mount is meant")
    for mount in mounts:
        try:
            found.append(ask(mount))
        except DwError as error:
            failure = error
    if not found:
        raise failure
    return tuple(found)


def shown_mountpoint(mount: MountPoint) -> str:
    """Where it is mounted, for people."""
    return shown_name(os.fsencode(mount.path))


def ask_mount(mount: MountPoint, path: tuple[bytes, ...] = ()) -> Look | Silent:
    """What it knows of itself.

    Raises:
        NotPermitted: it is another user's.
        NotAsked: nobody listens, or somebody else does, or what comes is no answer.
    """
    if os.getuid() not in {0, mount.user}:
        raise NotPermitted(f"{mount.path}: only root and the user who mounted it may ask")
    pid, until = 0, monotonic() + _MOUNT_S
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as asking:
        asking.settimeout(_MOUNT_S)
        try:
            asking.connect(address_of(mount.device))
            peer = peer_of(asking)
            pid = peer.pid
            if peer.user != mount.user:
                raise NotAsked(f"{mount.path}: process {pid} of another user answers in its place")
            asking.sendall(msgspec.msgpack.encode(Question(path)))
            asking.shutdown(socket.SHUT_WR)
            answer = _answer_of(asking, until)
        except (TimeoutError, BlockingIOError):
            return Silent(pid)
        except OSError as error:
            raise NotAsked(f"{mount.path}: the mount cannot be asked: {error.strerror}") from error
    if len(answer) > _LOOK_BYTES_MAX:
        raise NotAsked(f"{mount.path}: the mount's answer is longer than {_LOOK_BYTES_MAX} bytes")
    try:
        return decode_look(answer)
    except BadRequest as error:
        raise NotAsked(f"{mount.path}: the mount's answer cannot be read: {error}") from error


def evidence_of(asked: Look | Silent, last_s: float) -> Evidence:
    """What the mount and its daemon say of the last so many seconds."""
    if isinstance(asked, Silent):
        return Evidence(0.0, None, mount=shown_process(asked.pid))
    report = ask_daemon(Path(os.fsdecode(asked.data)), last_s)
    return Evidence(
        since=max(asked.clock - last_s, 0.0 if report is None else report.complete_since),
        look=_newest(asked),
        daemon=shown_process(asked.daemon) if report is None and asked.daemon else "",
        delays=() if report is None else report.delays,
    )


def _newest(look: Look) -> Look:
    """No more than a mount of ours says: a stranger's could keep us judging for days."""
    return msgspec.structs.replace(
        look,
        slow=look.slow[-_SLOW_MAX:],
        late=look.late[-_GAPS_MAX:],
        starved=look.starved[-_GAPS_MAX:],
        away=look.away[-_GAPS_MAX:],
    )


def ask_daemon(data: Path, last_s: float) -> DelaysReport | None:
    """What kept it waiting; nothing if there is none, or it may not be asked; None: it does not answer."""
    nothing = DelaysReport(clock=0.0, complete_since=0.0, delays=())
    body = encode_call(DELAYS, DelaysRequest(last=last_s))
    until = monotonic() + _DAEMON_S
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as asking:
            asking.settimeout(_DAEMON_S)
            connect_at(asking, data / SOCKET_NAME)
            asking.sendall(encode_header(1, len(body), 0) + body)
            return _report(asking, until) or nothing
    except (TimeoutError, BlockingIOError):  # the second: so many wait to be accepted that no more may
        return None
    except (OSError, BadRequest):
        return nothing


def _report(asking: socket.socket, until: float) -> DelaysReport | None:
    """None: the daemon is older than the question, or ended."""
    reader = FrameReader(body_max=ANSWER_BYTES_MAX, payload_max=0)
    while count := _in_time(asking, until).recv_into(reader.space()):
        for frame in reader.received(count):
            match decode_answer(frame.body):
                case Result(report=report):
                    return decode_report(DELAYS, report)
                case Failed():
                    return None
                case Progress():
                    pass
    return None


def shown_process(pid: int) -> str:
    """A process, with what keeps it if that can be seen."""
    return f"process {pid}{_STATES.get(state_of(pid), '')}"


def state_of(pid: int) -> str:
    """The letter by which /proc says what a process does; empty: it is not to be seen."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()[0]
    except OSError:
        return ""


def _answer_of(asking: socket.socket, until: float) -> bytes:
    """All of it, or one byte more than it may have. Raises OSError."""
    answer = bytearray()
    while piece := _in_time(asking, until).recv(min(_PIECE_BYTES, _LOOK_BYTES_MAX + 1 - len(answer))):
        answer += piece
    return bytes(answer)


def _in_time(asking: socket.socket, until: float) -> socket.socket:
    """What waits for it next waits no longer than that. Raises TimeoutError: it is over."""
    left = until - monotonic()
    if left <= 0:
        raise TimeoutError
    asking.settimeout(left)
    return asking
