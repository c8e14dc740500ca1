"""Networks of test nodes: a namespace for each, all on one switch, any of them cut off at will; root only.

Rules: names begin with `dwt` and the process id, so that two runs do not meet; end() takes all of them away. What goes
from one node to another is dropped by sending it to a network card that nobody has: no connection is told, and it
needs nothing of the kernel but what any kernel has.
"""

import os
import subprocess
from pathlib import Path
from typing import Final

import attrs

_ROUTER: Final = 254  # the number of the switch itself
_NOWHERE: Final = "02:0d:57:ff:ff:ff"


def _ip(*argv: str, check: bool = True) -> None:
    subprocess.run(["ip", *argv], check=check, capture_output=True)


def _card(number: int) -> str:
    return f"02:0d:57:00:00:{number:02x}"


def can_make_networks() -> bool:
    """Whether this user may, on this kernel."""
    if os.geteuid() != 0 or not Path("/sbin/ip").exists():
        return False
    name = f"dwt{os.getpid()}p"
    made = subprocess.run(["ip", "netns", "add", name], check=False, capture_output=True).returncode == 0
    _ip("netns", "del", name, check=False)
    return made


@attrs.define(eq=False)
class Networks:
    """A switch, and who hangs on it; nodes are numbered from 1."""

    nodes: list[str] = attrs.field(factory=list)
    subnet: int = 7  # the third byte of its addresses: switches that are connected have one each

    @property
    def _prefix(self) -> str:
        return f"dwt{os.getpid()}s{self.subnet}"

    def _address(self, number: int) -> str:
        return f"10.213.{self.subnet}.{number}"

    @property
    def _hub(self) -> str:
        return f"{self._prefix}h"

    def begin(self) -> None:
        """Make the switch."""
        _ip("netns", "add", self._hub)
        _ip("-n", self._hub, "link", "add", "switch", "type", "bridge")
        _ip("-n", self._hub, "link", "set", "switch", "up")

    def add(self) -> tuple[str, str]:
        """One more namespace: its name, and its address."""
        number = len(self.nodes) + 1
        name, port = f"{self._prefix}n{number}", f"port{number}"
        self.nodes.append(name)
        _ip("netns", "add", name)
        _ip("-n", self._hub, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name)
        _ip("-n", self._hub, "link", "set", port, "master", "switch", "up")
        _ip("-n", name, "addr", "add", f"{self._address(number)}/24", "dev", "eth0")
        _ip("-n", name, "link", "set", "eth0", "address", _card(number), "up")
        _ip("-n", name, "link", "set", "lo", "up")
        return name, self._address(number)

    def route_by(self, device: str) -> None:
        """What its nodes send to other subnets goes into this device, which is the switch's from now on."""
        _ip("link", "set", device, "netns", self._hub)
        _ip("-n", self._hub, "link", "set", device, "up")
        _ip("-n", self._hub, "link", "set", "switch", "address", _card(_ROUTER))  # else it changes with its ports
        _ip("-n", self._hub, "addr", "add", f"{self._address(_ROUTER)}/24", "dev", "switch")
        _ip("-n", self._hub, "route", "add", "default", "dev", device)
        _ip("netns", "exec", self._hub, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        for name in self.nodes:
            _ip("-n", name, "route", "add", "default", "via", self._address(_ROUTER))

    def cut(self, number: int) -> None:
        """A node hears nobody, and nobody hears it; no connection is told."""
        _ip("-n", self._hub, "link", "set", f"port{number}", "nomaster")

    def mend(self, number: int) -> None:
        """It is there again."""
        _ip("-n", self._hub, "link", "set", f"port{number}", "master", "switch")

    def drop(self, sender: int, receiver: int) -> None:
        """What one node sends to another does not come; the other way nothing changes."""
        self._send(sender, receiver, _NOWHERE)

    def deliver(self, sender: int, receiver: int) -> None:
        """It comes again."""
        self._send(sender, receiver, _card(receiver))

    def _send(self, sender: int, receiver: int, card: str) -> None:
        name, address = self.nodes[sender - 1], self._address(receiver)
        _ip("-n", name, "neigh", "replace", address, "lladdr", card, "nud", "permanent", "dev", "eth0")

    def end(self) -> None:
        """Take all away."""
        for name in (*self.nodes, self._hub):
            _ip("netns", "del", name, check=False)
