"""A simulated WAN between regions in network namespaces: it delays IP packets, drops some, and can be cut.

This kernel has no netem, and a TCP proxy cannot drop a packet. Each switch therefore routes into a TUN device, and one
thread forwards the packets, so the nodes' own TCP retransmits them. A cut resets no connection.
"""

import fcntl
import os
import random
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import attrs

from tests.cluster.networks import Networks

_TUN: Final = Path("/dev/net/tun")
_TUNSETIFF: Final = 0x400454CA
_BARE_PACKETS: Final = 0x1001  # IFF_TUN | IFF_NO_PI
_PACKET_BYTES: Final = 2048
_SUBNET_AT: Final = 18  # the offset of the third byte of the destination address in an IPv4 header
HOST_AT: Final = 19  # and of the fourth
_IN_FLIGHT_MAX: Final = 4096  # packets; any more are dropped, as in a router
_POLL_S: Final = 0.1


@attrs.define(eq=False)
class WanLink:
    """Connects switches, which are identified by their subnets. `delay_s` and `loss` apply in each direction."""

    delay_s: float
    loss: float
    cut: frozenset[tuple[int, int]] = frozenset()  # (sender, receiver) pairs whose packets are dropped
    receiver_at: int = _SUBNET_AT  # HOST_AT connects the hosts of one subnet instead
    carried: int = 0  # packets
    lost: int = 0  # dropped at random or on overflow, not by a cut
    _devices: dict[int, int] = attrs.field(factory=dict)
    _in_flight: deque[tuple[float, int, bytes]] = attrs.field(factory=deque)
    _ended: threading.Event = attrs.field(factory=threading.Event)

    def begin(self, switches: Iterable[Networks]) -> None:
        """Connect the switches, each of which must already have all of its nodes."""
        for switch in switches:
            switch.route_by(self.add_device(switch.subnet))
        self.start()

    def add_device(self, number: int) -> str:
        """Create the device of a sender and receiver, and return its name."""
        name = f"dwt{os.getpid()}t{number}"
        self._devices[number] = device = os.open(_TUN, os.O_RDWR)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _BARE_PACKETS))
        return name

    def start(self) -> None:
        """Start forwarding between the devices."""
        threading.Thread(target=self._forward, daemon=True).start()

    def end(self) -> None:
        """Stop forwarding permanently."""
        self._ended.set()

    def _forward(self) -> None:
        subnets = {device: subnet for subnet, device in self._devices.items()}
        while not self._ended.is_set():
            wait_s = max(0.0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else _POLL_S
            for device in select.select(list(subnets), [], [], wait_s)[0]:
                self._enqueue(subnets[device], os.read(device, _PACKET_BYTES))
            while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                os.write(*self._in_flight.popleft()[1:])
        for device in subnets:
            os.close(device)

    def _enqueue(self, sender: int, packet: bytes) -> None:
        receiver = packet[self.receiver_at]
        if packet[0] >> 4 != 4 or receiver not in self._devices or (sender, receiver) in self.cut:
            return
        if random.random() < self.loss or len(self._in_flight) >= _IN_FLIGHT_MAX:
            self.lost += 1
            return
        self.carried += 1
        self._in_flight.append((time.monotonic() + self.delay_s, self._devices[receiver], packet))
