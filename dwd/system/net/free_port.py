"""Default listen address and name for a node that was not given any."""

import re
import socket
from typing import Final

from dwd.model.cluster import Address, parse_address
from dwd.model.errors import BadConfig, DataBusy
from dwd.model.ids import NodeId

_FIRST: Final = 7420
_TRIED: Final = 100
_ROUTE_PROBE_ADDRESS: Final = (
    "192.0.2.1",
    9,
)  # nothing is sent: connecting only reveals the local address of the default route
_LOOPBACK: Final = "127.0.0.1"


def free_address(listen: str | None, host: str = "") -> str:
    """Return a free HOST:PORT on this machine, which is `listen` if that is given. Blocks briefly.

    Raises:
        DataBusy: the port, or every candidate port, is in use.
        BadConfig: the address cannot be used on this machine.
    """
    if listen is not None:
        address = parse_address(listen)
        if not _is_free(address.host, address.port):
            raise DataBusy(f"{listen}: the address is already in use; choose another port")
        return address.text
    host = host or own_host()
    for port in range(_FIRST, _FIRST + _TRIED):
        if _is_free(host, port):
            return Address(host, port).text
    raise DataBusy(f"ports {_FIRST} to {_FIRST + _TRIED - 1} on {host} are all in use; specify one with --listen")


def own_host() -> str:
    """Return this machine's outbound IP address, or the loopback address if there is no route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(_ROUTE_PROBE_ADDRESS)
        except OSError:
            return _LOOPBACK
        return str(probe.getsockname()[0])


def own_name(node: NodeId) -> str:
    """Return the host name, reduced to a valid node name."""
    kept = re.sub(r"[^A-Za-z0-9._-]+", "-", socket.gethostname().partition(".")[0])[:64].lstrip("._-")
    return kept or f"node{node}"


def _is_free(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except PermissionError as error:
            raise BadConfig(f"cannot listen on {host} port {port}: {error.strerror}") from error
        except OSError:
            return False
        return True
