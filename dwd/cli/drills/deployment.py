"""A drill's scratch deployment: real daemons on the loopback interface, restored from a backup."""

import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs

from dwd.cli.admin_client import open_admin
from dwd.cli.child_commands import ChildCommands
from dwd.cli.drills.risks import call_admin, unreadable_files
from dwd.daemon.config import CONFIG_NAME
from dwd.model.database_url import METADATA_VARIABLE
from dwd.model.errors import Fault
from dwd.operations.backup.core.drill_plan import Layout
from dwd.operations.backup.io.scratch_area import ScratchArea
from dwd.system.host.data_dir import stored_groups
from dwd.system.host.durable_files import file_errors
from dwd.system.host.key_source import KeySource
from dwd.wire.admin.bricks import (
    BRICK_ADD,
    BRICK_DRAIN,
    BRICK_LS,
    BRICK_REMOVE,
    BrickAddRequest,
    BrickDrainRequest,
    BrickListRequest,
    BrickRemoveRequest,
)
from dwd.wire.admin.cluster import NODE_LS, TOKEN_CREATE, NodeListRequest, TokenCreateRequest
from dwd.wire.admin.partitions import PARTITION_LS, PartitionListRequest
from dwd.wire.admin.protection import HEAL_STATUS, HealStatusRequest
from dwd.wire.admin.protocol import Progress

ACCESS_REASON: Final = "the scratch copy of a drill"
_LOOPBACK: Final = "127.0.0.1"
_POLL_S: Final = 0.25
_STALLED_S: Final = 120.0


def free_address() -> str:
    """Return a loopback address with an unused port."""
    with socket.socket() as probe:
        probe.bind((_LOOPBACK, 0))
        return f"{_LOOPBACK}:{probe.getsockname()[1]}"


@attrs.frozen
class Deployment:
    """The nodes in a scratch area. Node N is named nN and has the id N. Methods raise Refusal, Fault."""

    area: ScratchArea
    layout: Layout
    show: Callable[[Progress], None]
    key: KeySource | None = None  # of an encrypted volume
    prefix: str = ""  # the URL of the scratch prefix, if the layout has a bucket
    database: str = attrs.field(default="", repr=False)

    @property
    def key_arguments(self) -> list[str]:
        """The options for a command that creates a node."""
        return [] if self.key is None else [self.key.argument]

    @property
    def key_settings(self) -> list[str]:
        """The same, as parameters of a runbook."""
        return [argument.removeprefix("--").replace("-", "_", 1) for argument in self.key_arguments]

    @property
    def commands(self) -> ChildCommands:
        """The runner of commands, which marks them as the drill's and hides the caller's database from them."""
        return ChildCommands(variables={**self.area.variables, METADATA_VARIABLE: ""})

    def node(self, number: int) -> Path:
        """Return a node's data directory."""
        return self.area.path / f"n{number}"

    def prepare(self, number: int) -> Path:
        """Create a node's data directory, with settings that keep its daemon off the real one's ports."""
        with file_errors(self.node(number)):
            self.node(number).mkdir(mode=0o700)
            listen = f'listen = "{free_address()}"\n' if self.database else ""
            (self.node(number) / CONFIG_NAME).write_text(f'metrics_listen = "off"\n{listen}')
        return self.node(number)

    def bricks(self, number: int, count: int) -> list[Path]:
        """Return the directories for a node's bricks."""
        return [self.node(number) / "bricks" / str(index) for index in range(1, count + 1)]

    def dwd(self, number: int, command: str, *arguments: str, database: str = "") -> None:
        """Run a command on a node. The URL of a database is kept out of the process list."""
        commands = ChildCommands(variables={**self.area.variables, METADATA_VARIABLE: database})
        result = commands.run([*command.split(), "--json", f"--data={self.node(number)}", *arguments])
        if result.report is None:
            raise Fault(f"dwd {command} failed on the scratch copy: {result.message}")

    def start(self, restore_arguments: Sequence[str]) -> None:
        """Restore the copy on the first node, and join the others."""
        first, *remaining = self.layout.bricks
        self.show(Progress(0, 0, "", "restoring the scratch copy"))
        self.prepare(1)
        self.dwd(
            1,
            "backup restore",
            *restore_arguments,
            *self.key_arguments,
            f"--emergency-access={ACCESS_REASON}",
            f"--bricks={first}",
            f"--protection={self.layout.protection.name}",
        )
        self.dwd(1, "serve", "--background", "--existing")
        for number, count in enumerate(remaining, 2):
            self.show(Progress(number - 1, len(self.layout.bricks), "nodes", "building the scratch cluster"))
            self.prepare(number)
            token = self.token(1, free_address() if number == 2 else "")  # noqa: PLR2004 - the first to join
            bricks = (f"--brick={path}" for path in self.bricks(number, count))
            self.dwd(
                number,
                "join",
                f"--name=n{number}",
                f"--listen={free_address()}",
                f"--token={token}",
                *bricks,
                *self.key_arguments,
            )
            self.dwd(number, "serve", "--background", "--existing")
        self._wait_for_groups()

    def _wait_for_groups(self) -> None:
        """Wait until every group other than the root group serves with a replica on each node."""

        def unready() -> str:
            groups = call_admin(self.node(1), PARTITION_LS, PartitionListRequest()).groups
            late = (row for row in groups if row.state != "ok" or len(row.replicas) < len(self.layout.bricks))
            return ", ".join(f"group {row.id} is {row.state} on {len(row.replicas)} nodes" for row in late if row.id)

        if stored_groups(self.node(1)):
            self.wait("starting the groups", unready)

    def move_to_bucket(self) -> None:
        """Migrate the first node's data to the scratch prefix, and remove its only disk brick."""
        node = self.node(1)

        def remaining() -> str:
            disk = next(row for row in call_admin(node, BRICK_LS, BrickListRequest()).bricks if row.id == 1)
            return f"{disk.shards} segments have not moved" if disk.shards else ""

        call_admin(node, BRICK_ADD, BrickAddRequest(folder=self.prefix))
        call_admin(node, BRICK_DRAIN, BrickDrainRequest(id=1))
        self.wait("moving the copy to the bucket", remaining)
        call_admin(node, BRICK_REMOVE, BrickRemoveRequest(id=1))

    def wait(self, activity: str, obstacle: Callable[[], str], stalled_s: float = _STALLED_S) -> None:
        """Wait until there is no obstacle. Fail if its description stops changing."""
        previous, since = "", time.monotonic()
        while current := obstacle():
            self.show(Progress(0, 0, "", activity))
            if current != previous:
                previous, since = current, time.monotonic()
            elif time.monotonic() - since > stalled_s:
                raise Fault(f"the drill made no progress in {activity}: {current}")
            time.sleep(_POLL_S)

    def token(self, number: int, listen: str = "") -> str:
        """Return a join token from a node, which must either be listening already or be given an address."""
        return call_admin(self.node(number), TOKEN_CREATE, TokenCreateRequest(listen=listen)).token

    def wait_until_safe(self, lost: Sequence[int]) -> None:
        """Wait until all nodes vote and the data has spread so that it survives the loss of these nodes."""
        progress, since = None, time.monotonic()
        while True:
            heal = call_admin(self.node(1), HEAL_STATUS, HealStatusRequest())
            self.show(Progress(heal.moved, 0, "bytes", "spreading the data"))
            obstacle = "its nodes and bricks did not all come into service"
            if self._is_formed():
                files, examples = unreadable_files(self.node(1), lost)
                if not (files or heal.balancing or heal.healing.state == "healing"):
                    return
                obstacle = (
                    f"{files} files would not survive, such as {', '.join(examples)}" if files else "it is not idle"
                )
            if (now := (heal.moved, heal.upgraded, heal.rebuilt_bytes)) != progress:
                progress, since = now, time.monotonic()
            elif time.monotonic() - since > _STALLED_S:
                raise Fault(f"the scratch cluster is not ready for the failure: {obstacle}. {heal.problem}".strip())
            time.sleep(_POLL_S)

    def _is_formed(self) -> bool:
        nodes = call_admin(self.node(1), NODE_LS, NodeListRequest())
        if nodes.changing or not all(row.role in {"leader", "voter"} for row in nodes.nodes):
            return False
        views = (call_admin(self.node(row.id), BRICK_LS, BrickListRequest()).bricks for row in nodes.nodes)
        return all(sum(row.state == "online" for row in view) == sum(self.layout.bricks) for view in views)

    def pid(self, number: int) -> int:
        """Return the process id of a node's daemon."""
        with open_admin(self.node(number)) as connection:
            return connection.pid

    def destroy(self, *numbers: int) -> None:
        """Kill nodes at once, and take their files away. Deleting those now would count as recovery time."""
        if self.area.kill(*map(self.pid, numbers)) != len(numbers):
            raise Fault("a scratch daemon could not be killed")
        for number in numbers:
            with file_errors(self.node(number)):
                self.node(number).rename(self.area.path / f"destroyed-{number}")
