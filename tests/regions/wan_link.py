"""A simulated WAN between hosts in network namespaces: it delays IP packets, drops some, and can be cut.

This kernel has no netem, and a TCP proxy cannot drop a packet. Each host therefore routes into a TUN device, and one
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
from pathlib import Path
from typing import Final

import attrs

_TUN: Final = Path("/dev/net/tun")
_TUNSETIFF: Final = 0x400454CA
_BARE_PACKETS: Final = 0x1001  # IFF_TUN | IFF_NO_PI
_PACKET_BYTES: Final = 2048
HOST_AT: Final = 19  # the offset of the last byte of the destination address in an IPv4 header
_IN_FLIGHT_MAX: Final = 4096  # packets; any more are dropped, as in a router
_POLL_S: Final = 0.1


@attrs.define(eq=False)
class WanLink:
    """Connects hosts, which are identified by their numbers. `delay_s` and `loss` apply in each direction."""

    delay_s: float
    loss: float
    cut: frozenset[tuple[int, int]] = frozenset()  # (sender, receiver) pairs whose packets are dropped
    _devices: dict[int, int] = attrs.field(factory=dict)
    _in_flight: deque[tuple[float, int, bytes]] = attrs.field(factory=deque)

    def add_device(self, number: int) -> str:
        """Create the device of a sender and receiver, and return its name."""
        name = f"dwt{os.getpid()}t{number}"
        self._devices[number] = device = os.open(_TUN, os.O_RDWR)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _BARE_PACKETS))
        return name

    def start(self) -> None:
        """Start forwarding between the devices."""
        threading.Thread(target=self._forward, daemon=True).start()

    def _forward(self) -> None:
        senders = {device: sender for sender, device in self._devices.items()}
        while True:
            wait_s = max(0.0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else _POLL_S
            for device in select.select(list(senders), [], [], wait_s)[0]:
                self._enqueue(senders[device], os.read(device, _PACKET_BYTES))
            while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                os.write(*self._in_flight.popleft()[1:])

    def _enqueue(self, sender: int, packet: bytes) -> None:
        receiver = packet[HOST_AT]
        if packet[0] >> 4 != 4 or receiver not in self._devices or (sender, receiver) in self.cut:
            return
        if random.random() < self.loss or len(self._in_flight) >= _IN_FLIGHT_MAX:
            return
        self._in_flight.append((time.monotonic() + self.delay_s, self._devices[receiver], packet))
