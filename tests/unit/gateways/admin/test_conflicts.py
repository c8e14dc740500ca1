"""What a replaced home had not shipped is a conflict, on whichever node of its region somebody asks."""

from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import Mock

import msgspec
import pytest
import trio
from trio.testing import MockClock

from dwd.gateways.admin.conflicts import ConflictBranchHandlers, with_branches, with_own_branches
from dwd.gateways.admin.geo import ReportT
from dwd.gateways.admin.server import BoundAdminCommand
from dwd.geo.conflicts.branches import ConflictBranches
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.model.errors import NothingToDo, NotLeader, Refusal, UnknownConflict
from dwd.model.ids import NodeId
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.conflicts import (
    CONFLICT_DIFF,
    CONFLICT_LS,
    CONFLICT_RESOLVE,
    CONFLICT_SHOW,
    ConflictDiffRequest,
    ConflictListReport,
    ConflictListRequest,
    ConflictResolveRequest,
    ConflictRow,
    ConflictShowRequest,
    ConflictVersion,
)
from tests.unit.statemachine.geo.sites import enter, found

if TYPE_CHECKING:
    from dwd.metadata.metadata import Metadata

NAME = "realm-0-epoch-2-region-2"
ID = f"2:{NAME}"
OTHER = ConflictRow(
    id="9", kind="removal", time=0, region="one", loser="two", winner=None,
    kept=ConflictVersion(path="/a", size=0, modified=0, uid=0, inode=9),
)  # fmt: skip


class Nodes:
    """Three of one region: the first is asked, the second has a branch, the third is of an older version."""

    def __init__(self, root: Path) -> None:
        site = found()
        enter("two", [site])
        nodes = [SimpleNamespace(id=number, is_present=True, witness=False) for number in (1, 2, 3)]
        state = Mock(wraps=site.state, volume=site.state.volume, store=site.state.store, nodes=lambda: nodes)
        metadata = cast("Metadata", SimpleNamespace(state=state))
        self.hangs = False
        self.folder = root / "2/unshipped" / NAME
        kept = [UnshippedStore(root / str(number)) for number in (1, 2)]
        self._one, self._two = (
            ConflictBranchHandlers(ConflictBranches(NodeId(number), metadata, files), self._answer_of)
            for number, files in enumerate(kept, 1)
        )
        kept[1].begin(NAME)
        kept[1].append(NAME, b"/d/\xff", 0, b"never shipped")
        kept[1].link(NAME, b"/up", b"..")
        kept[1].note(NAME, "notes")
        kept[1].finish(NAME)
        (self.folder.parent / "of an operator").mkdir()

    async def _answer_of(self, node: NodeId, verb: str, arguments: bytes) -> bytes:
        async def as_leader(*_: object) -> bytes:
            if self.hangs:
                await trio.sleep_forever()
            raise NotLeader("it does not answer that")

        return await (with_own_branches(self._two, as_leader) if node == 2 else as_leader)(verb, arguments)

    async def ask(self, verb: AdminCommand[Request, ReportT], request: Request) -> ReportT:
        """As the command line does."""

        async def of_the_leader(*_: object) -> ConflictListReport:
            return ConflictListReport(conflicts=(OTHER,), more=False, lost_updates=0)

        (served,) = with_branches(self._one, [BoundAdminCommand(verb, of_the_leader)])
        return cast("ReportT", await served.perform(msgspec.Raw(msgspec.msgpack.encode(request)), lambda _: None))


async def test_a_branch_of_another_node_is_listed_and_settled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With what is in it, and what to do; only the choice of the winner deletes it."""
    monkeypatch.setattr("dwd.gateways.admin.conflicts._LISTED_S_MAX", 60.0)
    nodes = Nodes(tmp_path)
    report = await nodes.ask(CONFLICT_LS, ConflictListRequest())
    row, other = report.conflicts
    assert (row.id, row.kind, row.region, row.loser, other) == (ID, "branch", "two", "one", OTHER)
    assert (row.kept.path, row.kept.size) == (str(nodes.folder), 15)
    assert report.warning == "node 3 did not report its conflict branches"
    (branch,) = report.branches
    assert (branch.node, branch.files, branch.more) == (2, ("/up", "/d/\\xff"), False)
    assert f"{nodes.folder}.txt" in branch.advice
    assert (await nodes.ask(CONFLICT_SHOW, ConflictShowRequest(conflict=ID))).branch == branch
    for after in (ID, "8"):
        assert (await nodes.ask(CONFLICT_LS, ConflictListRequest(after=after))).conflicts == (OTHER,)
    with pytest.raises(NothingToDo, match="diff -r"):
        await nodes.ask(CONFLICT_DIFF, ConflictDiffRequest(conflict=ID))
    for request in ({"keep": "loser"}, {"keep": "both"}, {"keep": "winner", "take": "/a"}, {}):
        with pytest.raises(Refusal, match="--keep winner"):
            await nodes.ask(CONFLICT_RESOLVE, msgspec.convert({"conflict": ID, **request}, ConflictResolveRequest))
    await nodes.ask(CONFLICT_RESOLVE, ConflictResolveRequest(conflict=ID, keep="winner"))
    assert [one.name for one in await trio.Path(nodes.folder.parent).iterdir()] == ["of an operator"]
    with pytest.raises(UnknownConflict):
        await nodes.ask(CONFLICT_RESOLVE, ConflictResolveRequest(conflict=ID, keep="winner"))


@pytest.mark.parametrize("conflict", ["2:..", "2:", "2:of an operator", f"{ID}/d", f"1:{NAME}", f"7:{NAME}"])
async def test_nothing_but_a_branch_is_deleted(tmp_path: Path, conflict: str) -> None:
    """Whatever its id is said to be."""
    with pytest.raises(UnknownConflict):
        await Nodes(tmp_path).ask(CONFLICT_RESOLVE, ConflictResolveRequest(conflict=conflict, keep="winner"))


async def test_a_node_that_hangs_does_not_hold_up_the_list(tmp_path: Path, autojump_clock: MockClock) -> None:
    """It is named."""
    nodes = Nodes(tmp_path)
    nodes.hangs = True
    assert "node 3 did not report" in (await nodes.ask(CONFLICT_LS, ConflictListRequest())).warning


async def test_a_person_is_asked_before_a_branch_goes(tmp_path: Path) -> None:
    """It is the only copy of all that is in it. Of other conflicts nobody is asked, as ever."""
    nodes, request = Nodes(tmp_path), ConflictResolveRequest(conflict=ID, keep="winner")
    assert request.endangers
    assert not ConflictResolveRequest(conflict=OTHER.id, keep="winner").endangers
    would = await nodes.ask(CONFLICT_RESOLVE, msgspec.structs.replace(request, dry_run=True))
    assert (would.removed, would.dry_run) == (str(nodes.folder), True)
    assert await trio.Path(nodes.folder / "d").is_dir()
    assert "dry_run" not in msgspec.to_builtins(request), "a leader of an older version refuses what it does not know"
