"""A plant with a data folder and the services that an operator talks to."""

from functools import partial
from pathlib import Path
from typing import TypeVar, cast
from unittest.mock import Mock

import msgspec

from dwd.adapters.brick_directory import BrickDirectory, open_brick
from dwd.adapters.brick_places import BrickPlaces
from dwd.adapters.data_folder import DataFolder
from dwd.adapters.folder_room import room_of
from dwd.codec.volume_identity import BrickPlace, VolumeIdentity
from dwd.gateways.admin import Served
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.services.consensus.consensus import Consensus
from dwd.services.metadata.snapshots import Snapshots
from dwd.services.upkeep import pace
from dwd.services.upkeep.brick_operations import BrickOperations
from dwd.services.upkeep.brick_register import BrickRegister
from dwd.services.upkeep.brick_replacing import BrickReplacing
from dwd.services.upkeep.fsck import Fsck
from dwd.services.upkeep.protecting import Protecting
from dwd.services.upkeep.questions import Questions
from dwd.services.watch.administration import Administration
from dwd.services.watch.health import Health
from dwd.services.watch.logins import Logins
from dwd.services.watch.measuring import Measuring
from dwd.services.watch.overview import Overview
from dwd.serving import Answering, served
from dwd.serving_cluster import ClusterServices
from dwd.wire.admin import Progress
from dwd.wire.reports import Report
from dwd.wire.verb import Request
from tests.unit.services.plant import VOLUME, Plant

RS = Protection(4, 2)
R = TypeVar("R", bound=Report)


class FlushedConsensus:
    """A consensus whose store is always up to date."""

    async def flush(self) -> None:
        """Nothing waits."""


class Office:
    """Everything that verbs ask for, over real brick folders."""

    def __init__(self, folder: Path, bricks: int = 6, protection: Protection = RS) -> None:
        self.plant = plant = Plant(folder / "bricks", bricks, protection)
        self.shown: list[Progress] = []
        (folder / "data").mkdir()
        self.data = DataFolder.open(folder / "data")
        places = tuple(BrickPlace(BrickId(n), str(plant.path(n))) for n in range(1, bricks + 1))
        identity = VolumeIdentity(VOLUME, NodeId(1), 1, protection, places, made=True)
        self.data.put_identity(identity)
        self.places = BrickPlaces(self.data, identity, lambda _: None)
        snapshots = Snapshots(cast("Consensus", FlushedConsensus()), plant.snapshot)
        rate = partial(pace.rate, plant.pacer, plant.healer)
        self.register = BrickRegister(plant.metadata, plant.segments, self.places, self.open)
        self.bricks = BrickOperations(self.register, plant.mover, snapshots, rate, lambda: {BrickId(1)})
        self.replacing = BrickReplacing(self.register, plant.mover, plant.healer, snapshots, room_of, rate)
        self.questions = Questions(self.register, plant.healer, snapshots, rate, lambda lost: -1 if lost else None)
        self.protecting = Protecting(self.register, plant.converter, snapshots, protection, rate)
        self.stopped = False
        answering = Answering(
            cast("Administration", None),
            cast("Fsck", None),
            self.bricks,
            self.replacing,
            self.questions,
            self.protecting,
            plant.scrubber,
            plant.healer,
            plant.mover,
            plant.pacer,
            cast("ClusterServices", Mock()),
            cast("Measuring", None),
            cast("Health", None),
            cast("Overview", None),
            cast("Logins", None),
        )
        self.served: dict[str, Served] = {one.verb.name: one for one in served(answering, self._stop)}

    def _stop(self) -> None:
        self.stopped = True

    def open(self, number: BrickId) -> BrickDirectory:
        """The brick that is in its place now."""
        return open_brick(self.places.path(number), VOLUME, number)

    async def ask(self, report: type[R], verb: str, request: Request) -> R:
        """What a handler answers to what came over the wire."""
        found = await self.served[verb].perform(msgspec.Raw(msgspec.msgpack.encode(request)), self.shown.append)
        assert isinstance(found, report)
        assert self.served[verb].verb.report is report
        return found
