"""The network of a deployment: one switch, with partitions and slow links that may overlap."""

import subprocess
import threading
from collections import Counter
from contextlib import contextmanager
from itertools import product

from tests.cluster.networks import Networks
from tests.regions.wan_link import WanLink

_DELAY_S, _LOSS = 0.02, 0.01  # in each direction


class Network:
    def __init__(self, size):
        self._switch = Networks()
        self._switch.begin()
        self.ports = {number: self._switch.add() for number in range(1, size + 1)}  # namespace and address
        self._slow_link = WanLink(_DELAY_S, _LOSS)
        self._devices = {number: self._slow_link.add_device(number) for number in self.ports}
        for number, device in self._devices.items():
            subprocess.run(["ip", "link", "set", device, "netns", self.ports[number][0], "up"], check=True)
        self._slow_link.start()
        self._drops, self._lock = Counter(), threading.Lock()

    @contextmanager
    def partition(self, hosts, *, outgoing=True, incoming=True):
        """Drop the packets between some hosts and all others."""
        pairs = self._pairs(hosts, outgoing, incoming)
        self._count_drops(pairs, 1)
        yield
        self._count_drops(pairs, -1)

    @contextmanager
    def delay_and_loss(self, hosts):
        """Route the traffic between some hosts and all others over the slow link."""
        pairs = self._pairs(hosts, outgoing=True, incoming=True)
        self._route("add", pairs)
        yield
        self._route("del", pairs)

    def _pairs(self, hosts, outgoing, incoming):
        inside = {host.number for host in hosts}
        outside = set(self.ports) - inside
        return [*(product(inside, outside) if outgoing else ()), *(product(outside, inside) if incoming else ())]

    def _count_drops(self, pairs, change):
        with self._lock:
            for pair in pairs:
                self._drops[pair] += change
                (self._switch.drop if self._drops[pair] else self._switch.deliver)(*pair)
            self._slow_link.cut = frozenset(+self._drops)

    def _route(self, action, pairs):
        for sender, receiver in pairs:
            namespace, source = self.ports[sender]
            route = (self.ports[receiver][1], "dev", self._devices[sender], "src", source)
            subprocess.run(["ip", "-n", namespace, "route", action, *route], check=True)
