"""The write fence of `dwfs import`, controlled through an attribute of the directory (dwd.model.write_fences)."""

import errno
import os
import sys
import time
from typing import Final

import attrs
import msgspec

from dwd.model.errors import Overloaded
from dwd.model.escaping import shown_name, shown_text
from dwd.model.write_fences import ATTRIBUTE, FenceStage
from dwd.wire.messages import FenceStatus
from dwfs.cli.tree_copy import path_of

_ANSWER_S_MAX: Final = 75.0  # by then, the session of a mount that was killed has expired
_NOTICE_S: Final = 2.0
_POLL_S: Final = 0.02
_RETRY_S: Final = 0.5


@attrs.define
class TreeFence:
    """The fence on an open directory. Its methods raise OSError and Overloaded."""

    _directory: int
    _shown: str
    _wait_s: float
    is_supported: bool = attrs.field(default=True, init=False)  # by the mount and the cluster version

    def begin(self, stage: FenceStage) -> None:
        """Begin a stage, without waiting for the mounts."""
        try:
            os.getxattr(self._directory, ATTRIBUTE + stage.encode())
        except OSError as error:
            if error.errno not in {errno.EOPNOTSUPP, errno.ENODATA}:
                raise
            self.is_supported = False

    def wait_for_writers(self) -> None:
        """Return once no file in the tree is open for writing. This does not hinder the programs that use it."""
        deadline = time.monotonic() + self._wait_s
        while (status := self._ask(FenceStage.SURVEY)).writer:
            if time.monotonic() >= deadline:
                path = shown_name((path_of(self._directory, status.file) or b".")[1:])
                raise Overloaded(
                    f"{self._shown}{path} is open for writing through {shown_text(status.writer)}; stop the program "
                    "that uses it and repeat the command, or use --wait"
                )
            time.sleep(_RETRY_S)

    def freeze(self) -> bool:
        """Stop all changes to the tree. Return False if a file has been opened for writing just before."""
        self.wait_for_writers()
        return not self._ask(FenceStage.FROZEN).writer

    def _ask(self, stage: FenceStage) -> FenceStatus:
        self.begin(stage)
        began, is_shown = time.monotonic(), False
        while self.is_supported:
            status = msgspec.msgpack.decode(os.getxattr(self._directory, ATTRIBUTE), type=FenceStatus)
            if status.stage is not stage:
                raise Overloaded(f"another process has interfered with the import of {self._shown}; repeat the command")
            if status.writer or not status.awaited:
                return status
            waited, mount = time.monotonic() - began, shown_text(status.awaited)
            if waited > _ANSWER_S_MAX:
                raise Overloaded(
                    f"{mount} has not reported its open files; it must be running, reachable and of this release, or "
                    "else unmounted"
                )
            if waited > _NOTICE_S and not is_shown:
                is_shown = True
                sys.stderr.write(f"{self._shown}: waiting for {mount} to report its open files\n")
            time.sleep(_POLL_S)
        return FenceStatus(stage)
