"""The identity of a local process."""

import attrs


@attrs.frozen
class Peer:
    """The credentials of a Unix socket peer, as reported by the kernel."""

    pid: int
    uid: int
    gid: int
