"""What a node of a cluster is called, where it stands, and how fresh a read must be.

Rules: every value is valid once it is here; a name is one that a failure domain can have (dwd.model.topology).
"""

import re
from enum import IntEnum
from typing import Final

import attrs

from dwd.model.errors import BadConfig
from dwd.model.ids import NodeId
from dwd.model.topology import HERE, Domain

FIRST_NODE: Final = NodeId(1)  # the one that a volume is made on
_LABEL_MAX: Final = 63
_ADDRESS: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]{1,253})):([0-9]{1,5})", re.ASCII)
_LOOPBACK: Final = re.compile(r"127(?:\.(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])){3}")
PORT_MAX: Final = 65_535
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", re.ASCII)


class NodeStanding(IntEnum):
    """What the operator made of a node."""

    ACTIVE = 1
    DRAINING = 2  # its bricks are emptied, and it does not lead; it votes
    LEAVING = 3  # it is taken out of the group; then it is removed
    REMOVED = 4  # a tombstone: its id is never given again, its certificate is refused


class ReadLevel(IntEnum):
    """How fresh what is read must be, the freshest first."""

    STRONG = 1  # everything that was acknowledged to anybody, by the leader's word
    QUORUM = 2  # the same, without trust in any clock
    LOCAL = 3  # this node's state, no older than what this mount has seen, and bounded in age
    EVENTUAL = 4  # this node's state

    @property
    def word(self) -> str:
        """How it is written."""
        return self.name.lower()


def parse_read_level(text: str) -> ReadLevel:
    """Read a level's word. Raises BadConfig."""
    for level in ReadLevel:
        if text.lower() == level.word:
            return level
    raise BadConfig(f"read level {text!r} is none of {', '.join(level.word for level in ReadLevel)}")


def check_node_name(name: str) -> None:
    """Raises BadConfig: it is no name of a node."""
    if not _NAME.fullmatch(name):
        raise BadConfig(f"node name {name!r}: give 1 to 64 letters, digits, '.', '_' or '-'")


@attrs.frozen
class Labels:
    """Where a node stands, from wide to narrow."""

    region: str = HERE
    zone: str = HERE
    rack: str = HERE

    def domain(self, name: str) -> Domain:
        """The failure domain of a node of this name here. Raises BadConfig."""
        return Domain(self.region, self.rack, name, self.zone)


@attrs.frozen
class Area:
    """A region, a zone of one, or a rack of that; without any label, everywhere."""

    labels: tuple[str, ...] = ()

    def holds(self, region: str, zone: str, rack: str) -> bool:
        """Whether a node that stands there is in it."""
        return (region, zone, rack)[: len(self.labels)] == self.labels


EVERYWHERE: Final = Area()


def parse_area(text: str) -> Area:
    """Read REGION, REGION/ZONE or REGION/ZONE/RACK. Raises BadConfig."""
    labels = tuple(text.split("/"))
    if len(labels) > len(attrs.fields(Labels)) or not all(map(_NAME.fullmatch, labels)):
        raise BadConfig(f"place {text!r} is not REGION, REGION/ZONE or REGION/ZONE/RACK, as `dwd node ls` has them")
    return Area(labels)


@attrs.frozen
class Address:
    """A host and a port."""

    host: str
    port: int

    @property
    def text(self) -> str:
        """The spelling that parse_address() reads back."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_anywhere(self) -> bool:
        """Whether it stands for every address of the machine: it can be listened at, and not dialled."""
        return self.host.strip("0:.") == ""

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine reaches it."""
        return self.host in {"localhost", "::1"} or _LOOPBACK.fullmatch(self.host) is not None


def is_host(name: str) -> bool:
    """Whether its labels are as long as RFC 1035 allows: for others the resolver raises what is no OSError."""
    return all(0 < len(label) <= _LABEL_MAX for label in name.removesuffix(".").split("."))


def parse_address(text: str) -> Address:
    """Read HOST:PORT, or [IPv6]:PORT. Raises BadConfig: it is none."""
    found = _ADDRESS.fullmatch(text)
    if found is None or not 1 <= int(found[3]) <= PORT_MAX or not is_host(found[1] or found[2]):
        raise BadConfig(f"address {text!r} is not HOST:PORT (such as 10.0.0.5:7420, or [fd00::5]:7420)")
    return Address(found[1] or found[2], int(found[3]))
