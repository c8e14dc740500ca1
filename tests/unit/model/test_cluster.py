"""Names, addresses, labels and read levels."""

import pytest

from dwd.model.cluster import (
    Address,
    Labels,
    NodeAdminState,
    ReadLevel,
    check_node_name,
    parse_address,
    parse_read_level,
)
from dwd.model.errors import BadConfig
from dwd.model.ids import BRICKS_PER_NODE_MAX, NodeId, brick_range
from dwd.wire.otlp import parse_endpoint


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("10.0.0.5:7420", "10.0.0.5", 7420), ("[fd00::5]:1", "fd00::5", 1), ("a-b.c:65535", "a-b.c", 65535)],
)
def test_addresses(text: str, host: str, port: int) -> None:
    """HOST:PORT, with brackets around an IPv6 host, and back again."""
    assert parse_address(text) == Address(host, port)
    assert parse_address(text).text == text


@pytest.mark.parametrize(
    "text", ["", "host", ":7420", "host:", "host:0", "host:65536", "host:x", "fd00::5:7420", "a b:1", "ü:1", "h:1:2"]
)
def test_what_is_no_address(text: str) -> None:
    """The refusal shows what was written."""
    with pytest.raises(BadConfig, match="HOST:PORT"):
        parse_address(text)


@pytest.mark.parametrize("host", ["127..1", ".a", ".", "a..", "a" * 64, "[::..1]"])
def test_a_host_that_the_resolver_would_raise_at(host: str) -> None:
    """A node that joined under such a typo ended the leader, at each of its starts."""
    with pytest.raises(BadConfig):
        parse_address(f"{host}:1")
    with pytest.raises(BadConfig):
        parse_endpoint(f"http://{host}:1/")


def test_anywhere() -> None:
    """What stands for all addresses of a machine can be listened at, not dialled."""
    anywhere = [parse_address(text).is_anywhere for text in ("0.0.0.0:1", "[::]:1", "10.0.0.1:1", "[::1]:1", "a:1")]
    assert anywhere == [True, True, False, False, False]


def test_names() -> None:
    """A name of a node can be part of a failure domain."""
    for good in ("a", "node-1.example_2", "0" * 64):
        check_node_name(good)
    for bad in ("", "-a", "a/b", "ü", "a b", "0" * 65):
        with pytest.raises(BadConfig, match="node name"):
            check_node_name(bad)


def test_labels() -> None:
    """What nobody named is "default", and a zone that nobody named is not in the domain's text."""
    assert Labels().domain("a").text == "default/default/a"
    assert Labels("eu", "z", "r1").domain("a").text == "eu/z/r1/a"
    with pytest.raises(BadConfig, match="rack"):
        Labels(rack="r/1").domain("a")


def test_read_levels() -> None:
    """The words are public, the numbers are on disk."""
    assert {level.word: int(level) for level in ReadLevel} == {"strong": 1, "quorum": 2, "local": 3, "eventual": 4}
    assert parse_read_level("Local") is ReadLevel.LOCAL
    with pytest.raises(BadConfig, match="strong, quorum, local, eventual"):
        parse_read_level("fast")
    assert [int(standing) for standing in NodeAdminState] == [1, 2, 3, 4]


def test_brick_ids_of_nodes() -> None:
    """No two nodes can give one id, and the first node's go on as before there were others."""
    ranges = [brick_range(NodeId(node)) for node in range(1, 70)]
    assert (ranges[0][0], ranges[1][0], ranges[2][1]) == (1, 2001, 3002)
    given = [number for each in ranges for number in each]
    assert len(set(given)) == len(given) == 69 * BRICKS_PER_NODE_MAX
