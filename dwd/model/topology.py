"""Where a brick stands, and what it may be used for: failure domains and standings (D8).

Rules: what stands closer together is lost together, so a domain is named by the whole way down to it. Every
Domain is valid; its text is what records keep.
"""

import re
from collections.abc import Iterable
from enum import IntEnum, StrEnum
from typing import Final

import attrs

from dwd.model.errors import BadConfig
from dwd.model.ids import NO_BRICK, BrickId, NodeId

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", re.ASCII)
HERE: Final = "default"  # region, zone and rack when nobody named them


class Standing(IntEnum):
    """What the operator, or the brick's own health, made of a brick."""

    ACTIVE = 1
    DRAINING = 2  # readable, takes nothing new, is emptied
    EJECTED = 3  # suspected for good: not written, read last
    REMOVED = 4  # a tombstone: its id is never used again

    @property
    def takes_new(self) -> bool:
        """Whether new shards may be placed there."""
        return self is Standing.ACTIVE

    @property
    def readable(self) -> bool:
        """Whether shards may be looked for there."""
        return self is not Standing.REMOVED


class Level(StrEnum):
    """How far apart the shards of a segment stand: what a failure takes at once."""

    REGION = "region"
    ZONE = "zone"
    RACK = "rack"
    NODE = "node"
    BRICK = "brick"


def _check_name(domain: "Domain", attribute: "attrs.Attribute[str]", value: str) -> None:
    if not _NAME.fullmatch(value):
        raise BadConfig(
            f"failure domain {domain.text!r}: the {attribute.name} must be 1 to 64 letters, digits, '.', '_' or '-'"
        )


@attrs.frozen
class Domain:
    """The place of a node."""

    region: str = attrs.field(validator=_check_name)
    rack: str = attrs.field(validator=_check_name)
    node: str = attrs.field(validator=_check_name)
    zone: str = attrs.field(default=HERE, validator=_check_name)

    @property
    def text(self) -> str:
        """The spelling that parse_domain reads back; a zone that nobody named is not in it."""
        if self.zone == HERE:
            return f"{self.region}/{self.rack}/{self.node}"
        return "/".join(self.way)

    @property
    def way(self) -> tuple[str, str, str, str]:
        """From wide to narrow."""
        return self.region, self.zone, self.rack, self.node

    def at(self, level: Level, brick: BrickId) -> str:
        """The name of what a brick here is lost together with, at a level."""
        way = (*self.way, str(brick))
        return "/".join(way[: list(Level).index(level) + 1])

    def distance(self, other: "Domain") -> int:
        """How far away another node is: 0 this node, 1 its rack, 2 its zone, 3 its region, 4 anywhere."""
        shared = 0
        for ours, theirs in zip(self.way, other.way, strict=True):
            if ours != theirs:
                break
            shared += 1
        return len(self.way) - shared


def level_to_spread_over(wanted: Level, domains: Iterable[str]) -> Level:
    """The wanted one; but the node, while bricks in these domains all stand in one rack, zone or region.

    Nothing survives the loss of the only one, and to keep shards apart by it would let one node have them all.
    """
    if wanted in {Level.NODE, Level.BRICK}:
        return wanted
    names = (parse_domain(text).at(wanted, NO_BRICK) for text in domains)
    first = next(names, None)
    return wanted if any(name != first for name in names) else Level.NODE


def default_domain(node: NodeId) -> Domain:
    """The place of a node of which nothing was said."""
    return Domain(HERE, HERE, str(node))


def parse_domain(text: str) -> Domain:
    """Read "region/rack/node", or "region/zone/rack/node".

    Raises:
        BadConfig: there are more or fewer parts, or one is no name.
    """
    match text.split("/"):
        case region, rack, node:
            return Domain(region, rack, node)
        case region, zone, rack, node:
            return Domain(region, rack, node, zone)
        case _:
            such = default_domain(NodeId(1)).text
            raise BadConfig(
                f"failure domain {text!r} is not REGION/RACK/NODE or REGION/ZONE/RACK/NODE (such as {such})"
            )
