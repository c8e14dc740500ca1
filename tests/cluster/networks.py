"""Network namespaces for test nodes, joined by one bridge, with partitions on demand. Requires root.

Names start with `dwt` and the PID, so that concurrent runs do not collide, and end() removes them all. Packets from one
node to another are dropped by sending them to an unused MAC address. This resets no connection and needs no optional
kernel feature.
"""

import os
import subprocess
from pathlib import Path
from typing import Final

import attrs

_UNUSED_MAC: Final = "02:0d:57:ff:ff:ff"


def _ip(*argv: str, check: bool = True) -> None:
    subprocess.run(["ip", *argv], check=check, capture_output=True)


def _mac_address(number: int) -> str:
    return f"02:0d:57:00:00:{number:02x}"


def can_make_networks() -> bool:
    """Return whether this user can create network namespaces on this kernel."""
    if os.geteuid() != 0 or not Path("/sbin/ip").exists():
        return False
    name = f"dwt{os.getpid()}p"
    created = subprocess.run(["ip", "netns", "add", name], check=False, capture_output=True).returncode == 0
    _ip("netns", "del", name, check=False)
    return created


@attrs.define(eq=False)
class Networks:
    """A switch and the namespaces attached to it. Nodes are numbered from 1."""

    nodes: list[str] = attrs.field(factory=list)

    @property
    def _prefix(self) -> str:
        return f"dwt{os.getpid()}"

    def _address(self, number: int) -> str:
        return f"10.213.7.{number}"

    @property
    def _hub(self) -> str:
        return f"{self._prefix}h"

    def begin(self) -> None:
        """Create the switch."""
        _ip("netns", "add", self._hub)
        _ip("-n", self._hub, "link", "add", "switch", "type", "bridge")
        _ip("-n", self._hub, "link", "set", "switch", "up")

    def add(self) -> tuple[str, str]:
        """Attach a new namespace, and return its name and address."""
        number = len(self.nodes) + 1
        name, port = f"{self._prefix}n{number}", f"port{number}"
        self.nodes.append(name)
        _ip("netns", "add", name)
        _ip("-n", self._hub, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name)
        _ip("-n", self._hub, "link", "set", port, "master", "switch", "up")
        _ip("-n", name, "addr", "add", f"{self._address(number)}/24", "dev", "eth0")
        _ip("-n", name, "link", "set", "eth0", "address", _mac_address(number), "up")
        _ip("-n", name, "link", "set", "lo", "up")
        return name, self._address(number)

    def cut(self, number: int) -> None:
        """Isolate a node in both directions without resetting its connections."""
        _ip("-n", self._hub, "link", "set", f"port{number}", "nomaster")

    def drop(self, sender: int, receiver: int) -> None:
        """Drop the packets from `sender` to `receiver`. The other direction is unaffected."""
        self._set_neighbor(sender, receiver, _UNUSED_MAC)

    def deliver(self, sender: int, receiver: int) -> None:
        """Undo drop()."""
        self._set_neighbor(sender, receiver, _mac_address(receiver))

    def throttle(self, number: int, mbit_per_s: int) -> None:
        """Limit the rate of the packets to a node."""
        shape = ("root", "tbf", "rate", f"{mbit_per_s}mbit", "burst", "128kb", "latency", "50ms")
        subprocess.run(["tc", "-n", self._hub, "qdisc", "replace", "dev", f"port{number}", *shape], check=True)

    def _set_neighbor(self, sender: int, receiver: int, mac_address: str) -> None:
        name, address = self.nodes[sender - 1], self._address(receiver)
        _ip("-n", name, "neigh", "replace", address, "lladdr", mac_address, "nud", "permanent", "dev", "eth0")

    def end(self) -> None:
        """Delete all namespaces."""
        for name in (*self.nodes, self._hub):
            _ip("netns", "del", name, check=False)
