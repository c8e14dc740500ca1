import pytest

from dwd.model.errors import BadConfig
from dwd.model.ids import BrickId, NodeId
from dwd.model.topology import BrickAdminState, Domain, Level, default_domain, parse_domain


def test_domains_are_read_back() -> None:
    """The text of a domain is its spelling."""
    domain = Domain("eu-west", "r12", "node_3.example")
    assert parse_domain(domain.text) == domain
    assert parse_domain(default_domain(NodeId(7)).text).node == "7"
    zoned = Domain("eu-west", "r12", "n3", "b")
    assert (domain.text, zoned.text) == ("eu-west/r12/node_3.example", "eu-west/b/r12/n3")
    assert parse_domain(zoned.text) == zoned


@pytest.mark.parametrize("text", ["", "a", "a/b", "a/b/c/d/e", "a//c", "a/b/", "a/b/ü", "a/b/" + "c" * 65, "a/.b/c"])
def test_what_is_no_domain(text: str) -> None:
    """It has three parts or four, and each is a name: the refusal shows what was written."""
    with pytest.raises(BadConfig, match="failure domain"):
        parse_domain(text)


def test_what_is_lost_together() -> None:
    """Bricks of two nodes share a rack and a region, but not a node; no brick shares its brick."""
    one, two = Domain("r", "k", "1"), Domain("r", "k", "2")
    shared = [level for level in Level if one.at(level, BrickId(1)) == two.at(level, BrickId(2))]
    assert shared == [Level.REGION, Level.ZONE, Level.RACK]
    assert one.at(Level.NODE, BrickId(1)) == one.at(Level.NODE, BrickId(2)) == "r/default/k/1"
    assert one.at(Level.BRICK, BrickId(1)) != one.at(Level.BRICK, BrickId(2))


def test_same_name_elsewhere_is_another_domain() -> None:
    """Node 1 of one rack is not node 1 of another."""
    assert Domain("r", "a", "1").at(Level.NODE, BrickId(1)) != Domain("r", "b", "1").at(Level.NODE, BrickId(1))


def test_distance() -> None:
    """What is nearer shares more of the way: a rack of the same name in another zone is another rack."""
    here = Domain("r", "k", "1", "z")
    others = [
        here,
        Domain("r", "k", "2", "z"),
        Domain("r", "j", "1", "z"),
        Domain("r", "k", "1", "y"),
        Domain("q", "k", "1", "z"),
    ]
    assert [here.distance(other) for other in others] == [0, 1, 2, 3, 4]


def test_standings() -> None:
    """Only active bricks take new shards, and all but removed ones are read. The numbers are on disk."""
    assert [int(standing) for standing in BrickAdminState] == [1, 2, 3, 4]
    assert [standing for standing in BrickAdminState if standing.takes_new] == [BrickAdminState.ACTIVE]
    assert [standing for standing in BrickAdminState if not standing.readable] == [BrickAdminState.REMOVED]
