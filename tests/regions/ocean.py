"""What lies between regions in network namespaces: every IP packet is late, some are lost, and ways can be cut.

The kernel here has no netem, and a TCP proxy cannot lose a packet. So each switch routes into a TUN device, and one
thread carries the packets over: it is the nodes' own TCP that sends them again. No connection is told of a cut.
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

from tests.cluster.networks import Networks, can_make_networks

_TUN: Final = Path("/dev/net/tun")
_TUNSETIFF: Final = 0x400454CA
_BARE_PACKETS: Final = 0x1001  # IFF_TUN | IFF_NO_PI
_PACKET_BYTES: Final = 2048
_SUBNET_AT: Final = 18  # in the header of IPv4: the third byte of where it goes
_UNDER_WAY_MAX: Final = 4096  # packets; more are lost, as at any router
_LOOK_S: Final = 0.1


def can_make_oceans() -> bool:
    """Whether this user may, on this kernel."""
    return can_make_networks() and os.access(_TUN, os.W_OK)


@attrs.define(eq=False)
class Ocean:
    """Between switches, which are known by their subnets. `delay_s` and `loss`: each way."""

    delay_s: float
    loss: float
    cut: frozenset[tuple[int, int]] = frozenset()  # what the first of a pair sends to the second does not come
    carried: int = 0  # packets
    lost: int = 0  # by chance, and not by a cut
    _devices: dict[int, int] = attrs.field(factory=dict)
    _under_way: deque[tuple[float, int, bytes]] = attrs.field(factory=deque)
    _ended: threading.Event = attrs.field(factory=threading.Event)

    def begin(self, switches: Iterable[Networks]) -> None:
        """Connect them; each has all its nodes."""
        for switch in switches:
            name = f"dwt{os.getpid()}t{switch.subnet}"
            self._devices[switch.subnet] = device = os.open(_TUN, os.O_RDWR)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _BARE_PACKETS))
            switch.route_by(name)
        threading.Thread(target=self._carry, daemon=True).start()

    def end(self) -> None:
        """For good."""
        self._ended.set()

    def _carry(self) -> None:
        subnets = {device: subnet for subnet, device in self._devices.items()}
        while not self._ended.is_set():
            wait_s = max(0.0, self._under_way[0][0] - time.monotonic()) if self._under_way else _LOOK_S
            for device in select.select(list(subnets), [], [], wait_s)[0]:
                self._take(subnets[device], os.read(device, _PACKET_BYTES))
            while self._under_way and self._under_way[0][0] <= time.monotonic():
                os.write(*self._under_way.popleft()[1:])
        for device in subnets:
            os.close(device)

    def _take(self, sender: int, packet: bytes) -> None:
        receiver = packet[_SUBNET_AT]
        if packet[0] >> 4 != 4 or receiver not in self._devices or (sender, receiver) in self.cut:
            return
        if random.random() < self.loss or len(self._under_way) >= _UNDER_WAY_MAX:
            self.lost += 1
            return
        self.carried += 1
        self._under_way.append((time.monotonic() + self.delay_s, self._devices[receiver], packet))
