"""The seeded order of faults. A round has one fault from each lane, and they overlap."""

import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import attrs

from tests.qualification.faults import Scene

_STAGGER_S = 8  # the faults of a round begin within this time
_LEADER_SHARE = 0.6  # of the rounds; otherwise leadership would settle on a node that no fault kills


@attrs.frozen
class Round:
    node: object
    faults: tuple
    seed: int

    def __str__(self):
        return f"{self.node.name}: {', '.join(fault.__name__ for fault in self.faults)}"

    def inject(self, deployment):
        def run(fault):
            random = Random(f"{self.seed} {fault.__name__}")
            time.sleep(random.uniform(0, _STAGGER_S))
            fault(Scene(deployment, fault.__name__, self.node, random))

        if Random(self.seed).random() < _LEADER_SHARE:
            deployment.make_leader(self.node)
        with ThreadPoolExecutor(len(self.faults)) as pool:
            list(pool.map(run, self.faults))


def rounds(lanes, nodes, spared, seed):
    """Yield rounds without end. No fault of a lane repeats before all its others have occurred."""
    random = Random(seed)
    main, *others = [_shuffled(lane, random) for lane in lanes]
    for fault in main:
        node = random.choice([node for node in nodes if not (fault.kills and node in spared)])
        yield Round(node, (fault,) if fault.alone else (fault, *map(next, others)), random.getrandbits(32))


def _shuffled(lane, random):
    while True:
        yield from random.sample(lane, len(lane))
