"""The load of an ordeal, in a process of its own.

A child that is begun by a process closes what that has open, and to close a file of a mount is to wait for the mount.
So whoever runs commands (to mend a network, say) must have no file open in a mount that waits for just that.
"""

import multiprocessing
import threading
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Final, cast

import attrs

from tests.cluster.ledgers import Ledger
from tests.cluster.mounted import Journal, Mounted, Violated
from tests.cluster.registers import Client, Registers, clients_of, look_once_more
from tests.cluster.worker import Worker

_ENDS_S_MAX: Final = 90.0  # of a thread
_ANSWER_S_MAX: Final = 900.0  # the checks of a long one take their time


@attrs.frozen
class Told:
    """What the load was told, all in all. Times are those of the clock that never jumps."""

    counts: Mapping[str, int]
    failed: Mapping[str, int]
    examples: list[str]
    violations: list[str]
    ended: Mapping[int, list[tuple[float, float]]]  # when operations began and ended, by node
    registers: int
    undecided: int
    in_doubt: int

    def resumed_after(self, moment: float, node: int) -> float | None:
        """How many seconds after a moment the first operation ended that began behind it; None: none did."""
        ends = [ended for began, ended in self.ended[node] if began >= moment]
        return min(ends) - moment if ends else None


class Hosted:
    """An object in a process of its own, whose methods are asked for."""

    def __init__(self, factory: Callable[..., object], *arguments: object) -> None:
        """Make it there."""
        context = multiprocessing.get_context("spawn")
        self._connection, theirs = context.Pipe()
        self._lock = threading.Lock()
        self._process = context.Process(target=_host, args=(theirs, factory, arguments), daemon=True)
        self._process.start()
        theirs.close()

    def ask(self, what: str, *arguments: object) -> object:
        """Call one of its methods; what that returns."""
        with self._lock:
            self._connection.send((what, arguments))
            if not self._connection.poll(_ANSWER_S_MAX):
                raise AssertionError(f"the load does not answer to {what}")
            answer: object = self._connection.recv()
            return answer

    def end(self) -> None:
        """No more of it; also if it hangs."""
        self._process.kill()
        self._process.join()


def _host(connection: Connection, factory: Callable[..., object], arguments: tuple[object, ...]) -> None:
    hosted = factory(*arguments)
    while True:
        try:
            what, words = connection.recv()
        except EOFError:
            return
        connection.send(getattr(hosted, what)(*words))


class Loading(Hosted):
    """The process, as the one that began it sees it."""

    def __init__(self, seed: int, mounts: Mapping[int, Path]) -> None:
        """Begin to work in these mounts, by node."""
        super().__init__(_begin, seed, dict(mounts))
        self.ask("start")

    def goes(self, node: int) -> None:
        """Its mount is about to be killed."""
        self.ask("goes", node)

    def comes(self, node: int) -> None:
        """It was mounted again."""
        self.ask("comes", node)

    def is_violated(self) -> bool:
        """Whether something was seen that cannot be."""
        return self.ask("is_violated") is True

    def silent_since(self, moment: float) -> list[int]:
        """On which nodes' mounts nothing has ended that began after a moment."""
        return cast("list[int]", self.ask("silent_since", moment))

    def stop(self) -> None:
        """Let what is under way end, and nothing begin any more."""
        self.ask("stop")

    def check(self) -> Told:
        """Look at everything through every mount, search the histories, and say all that was told."""
        return cast("Told", self.ask("check"))


def _begin(seed: int, mounts: Mapping[int, Path]) -> "_Load":
    return _Load(seed, {node: Mounted(path) for node, path in mounts.items()})


class _Load:
    """In that process."""

    def __init__(self, seed: int, mounts: Mapping[int, Mounted]) -> None:
        self._mounts = mounts
        self._journal = Journal()
        self._registers = Registers()
        all_of_them = list(mounts.values())
        self._clients: list[Client] = clients_of(all_of_them, self._registers, self._journal, seed)
        self._ledgers: list[Ledger] = []
        for number in range(len(all_of_them)):
            name, turned = f"w{number + 1}", all_of_them[number:] + all_of_them[:number]
            self._ledgers.append(Ledger(name, self._journal, turned, Random(f"{seed} {name}")))

    @property
    def _workers(self) -> list[Worker]:
        return [*self._clients, *self._ledgers]

    def start(self) -> None:
        for mounted in self._mounts.values():
            mounted.comes()
        self._registers.begin(next(iter(self._mounts.values())).path)
        for ledger in self._ledgers:  # before any load, behind which a mkdir can time out on a busy machine
            ledger.prepare()
        for worker in self._workers:
            worker.start()

    def goes(self, node: int) -> None:
        self._mounts[node].goes()

    def comes(self, node: int) -> None:
        self._mounts[node].comes()

    def is_violated(self) -> bool:
        return bool(self._journal.violations)

    def silent_since(self, moment: float) -> list[int]:
        return [node for node, one in self._mounts.items() if self._journal.resumed_after(moment, one) is None]

    def stop(self) -> None:
        for worker in self._workers:
            worker.stop()
        for worker in self._workers:
            if not worker.has_ended(_ENDS_S_MAX):
                self._journal.violated(f"{worker.name} hangs")

    def check(self) -> Told:
        journal = self._journal
        done = {node: list(journal.done.get(mounted.path, [])) for node, mounted in self._mounts.items()}
        for client in self._clients:
            look_once_more(client)
        for mounted in self._mounts.values():
            for ledger in self._ledgers:
                try:
                    ledger.check(mounted.path)
                except (Violated, OSError) as violation:
                    journal.violated(violation)
        undecided = self._registers.judge(journal)
        return Told(
            counts=dict(journal.counts),
            failed=dict(journal.failed),
            examples=journal.examples,
            violations=journal.violations,
            ended=done,
            registers=len(self._registers.history),
            undecided=undecided,
            in_doubt=sum(len(ledger.doubtful) for ledger in self._ledgers),
        )
