"""The address of a client behind reverse proxies."""

import pytest

from dwd.model.errors import BadConfig
from dwd.model.proxies import NO_PROXIES, TrustedProxies


@pytest.mark.parametrize(
    ("peer", "header", "client"),
    [
        ("192.0.2.1", "192.0.2.2", "192.0.2.1"),
        ("127.0.0.1", "", "127.0.0.1"),
        ("127.0.0.1", "192.0.2.9, 192.0.2.2, 10.0.0.7", "192.0.2.2"),
        ("127.0.0.1", "192.0.2.9, unknown", "127.0.0.1"),
        ("::ffff:127.0.0.1", "192.0.2.2:4711", "192.0.2.2"),
        ("::1", "[2001:DB8::1%zone]:4711", "2001:db8::1"),
        ("", "192.0.2.2", ""),
    ],
)
def test_only_the_entries_of_trusted_proxies_count(peer, header, client):
    assert TrustedProxies.of(["127.0.0.1, ::1", "10.0.0.0/24"]).client(peer, header) == client
    assert NO_PROXIES.client(peer, header) == peer


@pytest.mark.parametrize("text", ["", "localhost", "10.0.0.1/8", "127.0.0.1:80"])
def test_a_proxy_is_an_address_or_a_network(text):
    with pytest.raises(BadConfig, match="give an IP address"):
        TrustedProxies.of([text])
