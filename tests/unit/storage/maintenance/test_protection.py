"""Setting, estimating, pausing, resuming and reverting protection policies, on real brick directories."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from dwd.model.errors import BadConfig, NamespaceRefusal, NothingToDo, Refusal
from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Level
from dwd.model.units import MIB
from dwd.ports import BrickSpace
from dwd.statemachine.namespace.locate import paths
from dwd.statemachine.schema.commands import Rename
from dwd.storage.metadata.cas_retry import put
from dwd.wire.admin.protection import WhereReport, WhereRequest
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import DIRECTORY, LENGTH
from tests.unit.storage.maintenance.protection_requests import protect


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Six bricks, 4+2, and /top/file."""
    made = AdminNode(tmp_path)
    top = made.storage.make(b"top", mode=DIRECTORY)
    await made.storage.write(made.storage.make(b"file", top))
    yield made
    made.data.close()


async def run_conversions(admin: AdminNode) -> None:
    """Run the converter until it has no work left."""
    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(admin.storage.converter.run)
            while admin.storage.converter.status():  # noqa: ASYNC110
                await trio.sleep(0.005)
            nursery.cancel_scope.cancel()


def protections(admin: AdminNode) -> set[str]:
    """Return the protection names of all segments with live data."""
    return {segment.protection.name for segment in admin.storage.state.segments(b"S") if segment.live}


async def test_protect_converts_existing_data(admin: AdminNode) -> None:
    """The report shows the running conversion. Afterwards all data has the new mode and reads back correctly."""
    report = await protect(admin, "/top", "Replica3")
    assert (report.policy, report.protection, report.previous, report.dry_run) == ("Replica3", "Replica3", None, False)
    assert report.conversion is not None
    assert (report.conversion.wanted, report.conversion.state) == ("Replica3", "running")
    await run_conversions(admin)
    assert (await protect(admin, "/top")).conversion is None
    assert protections(admin) == {"Replica3"}
    assert (await protect(admin, "/top/file", status=True)).protection == "Replica3"
    await admin.storage.check_bytes()


async def test_a_dry_run_changes_nothing(admin: AdminNode) -> None:
    """It estimates files, bytes, space before and after, and duration. The policy is unchanged."""
    index = admin.storage.state.index
    report = await protect(admin, "/top", "Replica2", dry_run=True)
    assert admin.storage.state.index == index
    assert (report.dry_run, report.policy, report.protection, report.conversion) == (True, "Replica2", "Replica2", None)
    assert report.estimate is not None
    assert (report.estimate.files, report.estimate.directories, report.estimate.bytes) == (1, 0, LENGTH)
    assert report.estimate.to_rewrite == LENGTH
    assert (report.estimate.stored_before, report.estimate.stored_after) == (LENGTH * 6 // 4, LENGTH * 2)
    assert report.estimate.seconds
    assert (await protect(admin, "/top")).policy is None


async def test_a_conversion_can_be_paused_resumed_and_reverted(admin: AdminNode) -> None:
    """Reverting restores the previous protection of all data."""
    await protect(admin, "/top", "Replica2")
    report = await protect(admin, "/top", pause=True)
    assert report.conversion is not None
    assert report.conversion.state == "paused"
    assert admin.protection_operations.conversions()[0].path == "/top"
    report = await protect(admin, "/top", resume=True)
    assert report.conversion is not None
    assert report.conversion.state == "running"
    await run_conversions(admin)
    assert protections(admin) == {"Replica2"}
    report = await protect(admin, "/top", revert=True)
    assert (report.policy, report.protection) == (None, "4+2")
    await run_conversions(admin)
    assert protections(admin) == {"4+2"}
    await admin.storage.check_bytes()


async def test_a_second_revert_is_refused(admin: AdminNode) -> None:
    """It would restore the policy that was just reverted. This holds during and after the conversion."""
    for mode in ("Replica2", "Replica3"):
        await protect(admin, "/top", mode)
    await protect(admin, "/top", revert=True)
    for _ in range(2):
        with pytest.raises(NothingToDo, match="/top: it already has its previous setting, Replica2"):
            await protect(admin, "/top", revert=True)
        await run_conversions(admin)
        report = await protect(admin, "/top")
        assert (report.policy, report.previous) == ("Replica2", None)
    assert protections(admin) == {"Replica2"}
    await protect(admin, "/top", "Replica3")
    assert (await protect(admin, "/top", revert=True)).policy == "Replica2"


async def test_a_second_revert_does_not_restore_a_first_policy(admin: AdminNode) -> None:
    """There was no policy before it. Removing a policy with `default` can be reverted once."""
    await protect(admin, "/top", "Replica2")
    await protect(admin, "/top", revert=True)
    for message in ("the inherited protection", "no recorded protection change"):
        with pytest.raises(NothingToDo, match=message):
            await protect(admin, "/top", revert=True)
        await run_conversions(admin)
    assert (await protect(admin, "/top")).policy is None
    await protect(admin, "/top", "Replica2")
    await protect(admin, "/top", "default")
    assert (await protect(admin, "/top", revert=True)).policy == "Replica2"
    with pytest.raises(NothingToDo):
        await protect(admin, "/top", revert=True)


async def test_a_file_policy_can_be_reverted_after_its_conversion(admin: AdminNode) -> None:
    """Covers reverting to the previous policy and to no policy."""
    for mode in ("Replica3", "Replica2"):
        await protect(admin, "/top/file", mode)
        await run_conversions(admin)
    assert (await protect(admin, "/top/file", revert=True)).policy == "Replica3"
    for mode in ("default", "Replica2"):
        await protect(admin, "/top/file", mode)
        await run_conversions(admin)
    assert (await protect(admin, "/top/file", revert=True)).policy is None
    await run_conversions(admin)
    assert protections(admin) == {"4+2"}


async def test_mode_default_removes_a_policy(admin: AdminNode) -> None:
    """The directory or file then inherits from its parent again."""
    await protect(admin, "/top", "Replica3")
    await protect(admin, "/top/file", "Replica2")
    report = await protect(admin, "/top/file", "default")
    assert (report.policy, report.protection) == (None, "Replica3")
    report = await protect(admin, "/top", "INHERIT")
    assert (report.policy, report.protection, report.previous) == (None, "4+2", "Replica3")
    await run_conversions(admin)
    assert protections(admin) == {"4+2"}


async def test_a_mode_that_needs_too_many_bricks_is_refused(admin: AdminNode) -> None:
    """Active bricks count even while offline. The error states how many are needed."""
    with pytest.raises(BadConfig, match=r"needs 9 bricks .found 6"):
        await protect(admin, "/top", "6+3")
    await admin.storage.hide(6)
    report = await protect(admin, "/top", "4+2", dry_run=True)
    assert (report.protection, report.now) == ("4+2", "3+2")
    admin.storage.stand(5, BrickAdminState.DRAINING)
    for dry_run in (False, True):
        with pytest.raises(BadConfig, match="found 5"):
            await protect(admin, "/top", "4+2", dry_run=dry_run)
    with pytest.raises(BadConfig, match="is not None"):
        await protect(admin, "/top", "plenty")
    assert admin.storage.state.policy(admin.protection_operations._find("/top").inode.number) is None


async def test_protect_refuses_invalid_paths_and_option_combinations(admin: AdminNode) -> None:
    """Covers missing and relative paths, options that need a conversion when there is none, and conflicting options."""
    admin.storage.make(b"link", mode=0o120777)
    with pytest.raises(NamespaceRefusal, match="/absent"):
        await protect(admin, "/absent", "None")
    with pytest.raises(Refusal, match="beginning with /"):
        await protect(admin, "top", "None")
    for options in ({"pause": True}, {"resume": True}, {"revert": True}):
        with pytest.raises(NothingToDo):
            await protect(admin, "/top", "", **options)
    for mode, options in (
        ("None", {"pause": True}),
        ("", {"pause": True, "resume": True}),
        ("", {"dry_run": True}),
        ("None", {"status": True}),
    ):
        with pytest.raises(Refusal, match="MODE"):
            await protect(admin, "/top", mode, **options)


async def test_a_policy_can_be_set_on_and_removed_from_the_root(admin: AdminNode) -> None:
    assert (await protect(admin, "/", "Replica2")).policy == "Replica2"
    await run_conversions(admin)
    assert protections(admin) == {"Replica2"}
    assert (await protect(admin, "/", "default")).protection == "4+2"


async def test_the_effective_mode_is_the_strongest_that_fits_online_bricks(admin: AdminNode) -> None:
    """With no brick online, the requested mode is reported."""
    for number in range(1, 7):
        assert admin.protection_operations.now(Protection(4, 2)).width == 7 - number
        await admin.storage.hide(number)
    assert admin.protection_operations.now(Protection(4, 2)) == Protection(4, 2)


async def test_the_path_of_a_conversion_is_cached_until_it_is_renamed(admin: AdminNode) -> None:
    await protect(admin, "/top", "Replica3")
    with mock.patch("dwd.storage.maintenance.protection.paths", wraps=paths) as search:
        assert [admin.protection_operations.conversions()[0].path for _ in range(3)] == ["/top"] * 3
        assert search.call_count == 1
    admin.storage.do(Rename(ROOT, b"top", ROOT, b"moved"))
    assert admin.protection_operations.conversions()[0].path == "/moved"


async def test_removal_of_a_policy_can_be_reverted(admin: AdminNode) -> None:
    """This also works after the conversion has finished, and after the removal was requested twice."""
    for mode in ("Replica2", "default", "default"):
        await protect(admin, "/top", mode)
        await run_conversions(admin)
    assert (await protect(admin, "/top")).previous == "Replica2"
    assert (await protect(admin, "/top", revert=True)).policy == "Replica2"
    await run_conversions(admin)
    assert protections(admin) == {"Replica2"}


async def test_a_dry_run_warns_of_insufficient_free_space(admin: AdminNode) -> None:
    """It warns only if the new mode needs more space than the old one."""
    spaces = dict.fromkeys(admin.storage.bricks.records(), BrickSpace(total=96 * MIB, free=90 * MIB, device=1))
    with mock.patch.object(admin.storage.bricks, "spaces", return_value=spaces):
        assert (await protect(admin, "/top", "Replica3", dry_run=True)).warning == ""
        spaces |= dict.fromkeys(spaces, BrickSpace(total=96 * MIB, free=6 * MIB, device=1))
        warning = (await protect(admin, "/top", "Replica3", dry_run=True)).warning
        assert warning.startswith(
            f"the conversion needs {LENGTH * 3 // 2} more bytes on the bricks, which have 0 free: "
        )
        assert (await protect(admin, "/top", "None", dry_run=True)).warning == ""


async def test_protect_checks_the_failure_domain_level_of_the_volume(admin: AdminNode) -> None:
    """4+2 fits six nodes in two racks at node level, but not at rack level. At brick level, two nodes suffice."""

    def spread(level: Level, nodes: int) -> None:
        admin.storage.bricks.spread_over(level)
        for record in list(admin.storage.state.bricks()):
            admin.storage.do(put(replace(record, domain=f"here/rack{record.id % 2}/node{record.id % nodes}")))
        for record in admin.storage.state.bricks():
            admin.storage.bricks.update(record)

    spread(Level.RACK, 6)
    with pytest.raises(BadConfig, match=r"needs 3 failure domains .found 2"):
        await protect(admin, "/top", "4+2")
    for level, nodes in ((Level.NODE, 6), (Level.BRICK, 2)):
        spread(level, nodes)
        assert (await protect(admin, "/top", "4+2")).now == "4+2"


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/nope", "ENOENT '/nope': no such file or directory in the volume"),
        ("/top/file/x", "ENOTDIR '/top/file/x': the component before"),
    ],
)
async def test_an_invalid_path_gets_a_descriptive_error(admin: AdminNode, path: str, message: str) -> None:
    """Covers both `protect` and `where`."""
    with pytest.raises(NamespaceRefusal, match=message):
        await protect(admin, path)
    with pytest.raises(NamespaceRefusal, match=message):
        await admin.request(WhereReport, "where", WhereRequest(path=path))
