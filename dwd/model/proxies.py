"""The address of an HTTP client behind reverse proxies."""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

import attrs

from dwd.model.errors import BadConfig

FORWARDED_FOR: Final = "x-forwarded-for"
TRUSTED_PROXY_HELP: Final = "take the client's address from X-Forwarded-For of this proxy or network; may be repeated"


@attrs.frozen
class TrustedProxies:
    """The proxies that are trusted to append the address of their client to X-Forwarded-For."""

    _networks: tuple[IPv4Network | IPv6Network, ...] = ()

    @classmethod
    def of(cls, texts: Iterable[str]) -> "TrustedProxies":
        """Return the proxies in comma-separated lists of addresses and networks. Raises BadConfig."""
        try:
            return cls(tuple(ip_network(item.strip()) for text in texts for item in text.split(",")))
        except ValueError as error:
            raise BadConfig(f"trusted proxy: {error}; give an IP address, or a network such as 10.0.0.0/24") from error

    def client(self, peer: str, forwarded_for: str) -> str:
        """Return the nearest address that is not a trusted proxy. The client may have forged the entries before it."""
        if not self._networks or (address := _address(peer)) is None:
            return peer
        client = peer
        for entry in reversed(forwarded_for.split(",")):
            if not any(address in network for network in self._networks) or (earlier := _address(entry)) is None:
                break
            address, client = earlier, str(earlier)
        return client


NO_PROXIES: Final = TrustedProxies()


def _address(entry: str) -> IPv4Address | IPv6Address | None:
    """Return an address without its port and zone, or None if it is malformed."""
    host = entry.strip()
    if host.startswith("["):
        host = host[1:].partition("]")[0]
    elif host.count(":") == 1:
        host = host.partition(":")[0]
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
