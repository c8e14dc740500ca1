"""Failure domains and the administrative states of bricks.

Failure domains are nested, so each is named by its full path from the region down. A `Domain` is always valid, and
records store its text form.
"""

import re
from collections.abc import Iterable
from enum import IntEnum, StrEnum
from functools import lru_cache
from typing import Final

import attrs

from dwd.model.errors import BadConfig
from dwd.model.ids import NO_BRICK, BrickId, NodeId

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", re.ASCII)
HERE: Final = "default"  # default name of a region, zone or rack


class BrickAdminState(IntEnum):
    """The administrative state of a brick, set by the operator or by health monitoring."""

    ACTIVE = 1
    DRAINING = 2  # readable; accepts no new shards and is being emptied
    EJECTED = 3  # permanently suspect: never written, read last
    REMOVED = 4  # tombstone: its id is never reused

    @property
    def takes_new(self) -> bool:
        """Whether new shards may be placed on the brick."""
        return self is BrickAdminState.ACTIVE

    @property
    def readable(self) -> bool:
        """Whether shards may be read from the brick."""
        return self is not BrickAdminState.REMOVED


class Level(StrEnum):
    """The failure domain level across which a segment's shards are spread."""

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
    """The failure domain of a node."""

    region: str = attrs.field(validator=_check_name)
    rack: str = attrs.field(validator=_check_name)
    node: str = attrs.field(validator=_check_name)
    zone: str = attrs.field(default=HERE, validator=_check_name)

    @property
    def text(self) -> str:
        """The text form, as accepted by parse_domain(). The default zone is omitted."""
        if self.zone == HERE:
            return f"{self.region}/{self.rack}/{self.node}"
        return "/".join(self.components)

    @property
    def components(self) -> tuple[str, str, str, str]:
        """The path components, from widest to narrowest."""
        return self.region, self.zone, self.rack, self.node

    def at(self, level: Level, brick: BrickId) -> str:
        """Return the name of the failure domain at `level` that contains a brick of this node."""
        components = (*self.components, str(brick))
        return "/".join(components[: _DEPTHS[level]])

    def distance(self, other: "Domain") -> int:
        """Return the distance to a node: 0 same node, 1 same rack, 2 same zone, 3 same region, 4 otherwise."""
        shared = 0
        for ours, theirs in zip(self.components, other.components, strict=True):
            if ours != theirs:
                break
            shared += 1
        return len(self.components) - shared


def level_to_spread_over(wanted: Level, domains: Iterable[str]) -> Level:
    """Return the wanted level, or NODE if all the domains lie in one rack, zone or region at that level.

    Nothing survives the loss of the only domain, and spreading at that level would allow one node to hold every shard.
    """
    if wanted in {Level.NODE, Level.BRICK}:
        return wanted
    names = (parse_domain(text).at(wanted, NO_BRICK) for text in domains)
    first = next(names, None)
    return wanted if any(name != first for name in names) else Level.NODE


def default_domain(node: NodeId) -> Domain:
    """Return the failure domain of a node with no configured location."""
    return Domain(HERE, HERE, str(node))


_DEPTHS = {level: depth for depth, level in enumerate(Level, 1)}


@lru_cache(maxsize=1024)
def parse_domain(text: str) -> Domain:
    """Parse "region/rack/node" or "region/zone/rack/node".

    Raises:
        BadConfig: the number of components is wrong, or a component is not a valid name.
    """
    match text.split("/"):
        case region, rack, node:
            return Domain(region, rack, node)
        case region, zone, rack, node:
            return Domain(region, rack, node, zone)
        case _:
            example = default_domain(NodeId(1)).text
            raise BadConfig(
                f"failure domain {text!r} is not REGION/RACK/NODE or REGION/ZONE/RACK/NODE (such as {example})"
            )
