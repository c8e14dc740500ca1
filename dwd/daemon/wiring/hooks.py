"""The calls from a service to one that can only be built after it."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, Generic, NoReturn, ParamSpec, TypeVar

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import BadRequest
from dwd.model.ids import LogIndex, SegmentId, ShardIndex
from dwd.model.invariants import InvariantViolated, invariant
from dwd.model.mount_audit import FileAccess
from dwd.monitoring.sources import MonitoringSource
from dwd.ports import ByteStream
from dwd.statemachine.schema.commands import Operation
from dwd.storage.files.space import UsageElsewhere
from dwd.storage.maintenance.other_groups import OtherGroups
from dwd.wire.admin.overview import OverviewReport, SecurityOverview
from dwd.wire.messages import PartitionMap
from dwd.wire.metric import Reading
from dwd.wire.region_messages import EnableProfile, ProfileProblems

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class Slot(Generic[_Arguments, _Result]):
    """A function that is passed to a constructor before it exists. It has no default, and is filled exactly once."""

    def __init__(self) -> None:
        self._function: Callable[_Arguments, _Result] | None = None

    @property
    def is_filled(self) -> bool:
        """Whether the slot can be called."""
        return self._function is not None

    def fill(self, function: Callable[_Arguments, _Result]) -> None:
        """Supply the function. Raises InvariantViolated if that would replace another one."""
        invariant(not self.is_filled, "K6", f"{function} would replace the hook {self._function}")
        self._function = function

    def __call__(self, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        """Call the function. Raises InvariantViolated while there is none."""
        if self._function is None:
            raise InvariantViolated("K6: a hook was called before the wiring filled it")
        return self._function(*args, **kwargs)


class Hooks:
    """All slots of one node. The service that takes a slot documents its meaning."""

    def __init__(self) -> None:
        # Filled by the shared builders.
        self.may_rely_on_peers: Final = Slot[[], bool]()
        self.on_damage: Final = Slot[[SegmentId, ShardIndex], None]()
        self.on_written: Final = Slot[[SegmentId, Buffer], None]()
        self.is_awaited_remotely: Final = Slot[[Iterable[Operation]], bool]()
        self.before_hello: Final = Slot[[], Awaitable[None]]()
        self.problems: Final = Slot[[], Sequence[str]]()
        self.monitoring: Final = Slot[[], Iterable[MonitoringSource]]()
        # Filled by the checkpoints.
        self.log_needed_from: Final = Slot[[LogIndex], LogIndex]()
        self.checkpoint_hold: Final = Slot[[], LogIndex | None]()
        self.upload_checkpoint: Final = Slot[[int, int], Awaitable[None]]()
        # Filled by the features of the root group, and by group.py in another group.
        self.may_serve: Final = Slot[[], bool]()
        self.record_access: Final = Slot[[Sequence[FileAccess]], Awaitable[float]]()
        self.enable_profile: Final = Slot[[EnableProfile], Awaitable[ProfileProblems]]()
        self.other_groups: Final = Slot[[], OtherGroups]()
        self.usage_elsewhere: Final = Slot[[], UsageElsewhere]()
        self.on_space_report: Final = Slot[[], None]()
        self.sharers: Final = Slot[[], int]()
        self.security_overview: Final = Slot[[], SecurityOverview | None]()
        self.extend_overview: Final = Slot[[OverviewReport], OverviewReport]()
        self.extend_readings: Final = Slot[[list[Reading]], list[Reading]]()
        self.partition_map: Final = Slot[[int], PartitionMap]()
        self.connect_mount: Final = Slot[[int], Awaitable[tuple[ByteStream, Callable[[], Awaitable[None]]]]]()

    def check(self) -> None:
        """Raise InvariantViolated unless every slot is filled."""
        unfilled = [name for name, slot in vars(self).items() if not slot.is_filled]
        invariant(not unfilled, "K6", f"the wiring has not filled these hooks: {', '.join(unfilled)}")


def root_only(*_: object) -> NoReturn:
    """Fill a slot that no other group has a use for. Raises BadRequest."""
    raise BadRequest("only the root group serves this request; send it to the node's daemon")
