"""Anti-entropy: regions compare their trees under load, report the differences, and resend only those."""

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.replication.feed_client import FeedClient
from dwd.geo.resync import divergent_export
from dwd.model.errors import DwError, NothingToDo, ProtocolMismatch, SegmentLost, Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo import comparison, merkle
from dwd.statemachine.schema.commands import Reap, SetAttributes, Unlink
from dwd.wire.region_messages import (
    AskDigests,
    AskSubtrees,
    BeginComparing,
    FetchFiles,
    RegionRequest,
)
from tests.harness.sizes import sampled
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.geo.resync.region_pair import Pair, without_threads
from tests.unit.statemachine.geo import divergence, merging_sites
from tests.unit.statemachine.geo.sites import ship

__all__ = ["without_threads"]


@asynccontextmanager
async def _every(seconds: float, step: Callable[[], object]) -> AsyncIterator[None]:
    async def repeat() -> None:
        while True:
            await trio.sleep(seconds)
            step()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat)
        yield
        nursery.cancel_scope.cancel()


async def test_silent_divergence_is_found_and_only_differing_data_is_copied(autojump_clock: MockClock) -> None:
    """It is found within an hour, and another comparison follows the resync."""
    primary, secondary, files = divergence.synced_pair()
    pair = Pair(primary.state, secondary.state)
    await pair.run(60)
    assert [type(request) for request in pair.asked] == [BeginComparing, AskSubtrees, AskSubtrees]
    divergence.overwrite_data(secondary, files[3])
    divergence.change_owner(secondary, files[4])
    await pair.run(3000)
    assert not pair.compared.paths
    await pair.run(600)
    assert (pair.compared.paths, pair.progress.needs_resync) == ((f"/{files[3]}", f"/{files[4]}"), True)
    (fetched,) = await pair.sync(primary, secondary)
    assert ([file.number for file in fetched.files], fetched.length) == ([files[3]], primary.inode(files[3]).size)
    assert secondary.view() == primary.view()
    await pair.run(20)
    assert (pair.compared.paths, pair.repaired) == ((), 1)


async def test_a_difference_that_survives_a_resync_is_not_retried(autojump_clock: MockClock) -> None:
    """It remains a finding until something else differs."""
    primary, secondary, files = divergence.synced_pair()
    pair = Pair(primary.state, secondary.state)
    divergence.change_owner(secondary, files[0])
    await pair.run(20)
    await pair.sync(primary, secondary)
    divergence.change_owner(secondary, files[0])
    await pair.run(3700)
    assert (pair.compared.paths, pair.repaired) == ((f"/{files[0]}",), 1)
    divergence.change_owner(secondary, files[1])
    await pair.run(3700)
    assert pair.repaired == 2


async def test_a_comparison_can_be_interrupted_at_any_request(autojump_clock: MockClock) -> None:
    """It reports the cause, and the next one succeeds. A locally missing file is reported by its remote path."""
    for fail_at in range(5):
        primary, secondary, files = divergence.synced_pair()
        divergence.unlink_file(secondary, files[0])
        pair = Pair(primary.state, secondary.state)

        def cut(_: RegionRequest, pair: Pair = pair, fail_at: int = fail_at) -> None:
            if len(pair.asked) == fail_at:
                raise Unreachable("the wire is cut")

        pair.before = cut
        await pair.run(15)
        assert (pair.progress.uncompared, pair.repaired) == ("the wire is cut", 0)
        pair.before = lambda _: None
        await pair.run(15)
        assert (pair.compared.paths, pair.progress.uncompared) == (("/", f"/{files[0]}"), "")


@pytest.mark.parametrize("seed", range(4))
async def test_a_region_under_continuous_load_is_compared(autojump_clock: MockClock, seed: int) -> None:
    """The secondary always lags. The extra file's entry is in a skipped directory, but is removed too."""
    primary, secondary, files = divergence.synced_pair()
    pair, rng, names = Pair(primary.state, secondary.state), random.Random(seed), list[bytes]()
    extra = divergence.create_extra_file(secondary, ROOT).differing - {ROOT}

    def work() -> None:
        names.append(b"new %d" % primary.next_number)
        primary.make(names[-1])
        primary.write(rng.choice(files[:3]), rng.randrange(20), b"x")
        if len(names) > 2:
            primary.do(Unlink(ROOT, names.pop(rng.randrange(3))))
            primary.do(Reap(tuple(primary.state.orphans())))

    await pair.run(9)
    async with _every(0.11, work), _every(0.15, lambda: ship(primary, secondary, rng.randint(2, 5))):
        await pair.run(4)
    assert pair.compared.verdict.differing == extra
    assert pair.compared.verdict.left_out
    ship(primary, secondary)
    await pair.sync(primary, secondary)
    assert secondary.view() == primary.view()


@pytest.mark.parametrize("seed", sampled(range(12), 3))
async def test_an_active_active_difference_is_reported_but_not_repaired(autojump_clock: MockClock, seed: int) -> None:
    """Three regions create, change and remove files and replicate with a delay. None of that counts as a difference."""
    eu, us, _ = three = merging_sites.sites(3)
    rng, diverged = random.Random(seed), merging_sites.make(eu, b"odd", 1)
    merging_sites.exchange(three, 1)
    us.state.put_inode(replace(us.state.inode(diverged), uid=666))
    pair = Pair(eu.state, us.state)

    def work() -> None:
        site, name, now = rng.choice(three), rng.choice([b"a", b"b", b"c"]), round(trio.current_time() * 1000)
        entry = site.state.find_entry(ROOT, name)
        if entry is None:
            merging_sites.make(site, name, now)
        else:
            site.do(Unlink(ROOT, name) if rng.randrange(2) else SetAttributes(entry.number, 0o600), now)
        for _ in range(3):
            receiver, origin = rng.sample(three, 2)
            receiver.fetch(origin, now, 4)

    await pair.run(9)
    async with _every(0.07, work):
        await pair.run(5)
    assert (pair.compared.paths, pair.repaired) == (("/odd",), 0)


async def test_the_reason_for_a_skipped_comparison_is_reported(autojump_clock: MockClock) -> None:
    """The cases are stalled replication and a primary without Merkle tree support."""
    primary, secondary, _ = divergence.synced_pair()
    primary.make(b"never shipped")
    pair = Pair(primary.state, secondary.state)
    await pair.run(100)
    assert pair.progress.uncompared.startswith("changes from region one are not reaching")

    def older(_: RegionRequest) -> None:
        raise ProtocolMismatch("it speaks protocol version 7")

    pair.before = older
    await pair.run(20)
    assert (pair.progress.uncompared, pair.progress.compared) == ("it speaks protocol version 7", None)


async def test_an_older_region_gets_digests_only_at_the_same_position(autojump_clock: MockClock) -> None:
    """Two regions are at the same position if they have the same changes from each other and from all others."""
    eu, us, _ = three = merging_sites.sites(3)
    service = Pair(eu.state, us.state).service(eu.state)
    for origin, receiver in ((0, 2), (1, 2), (2, 0), (2, 1)):
        merging_sites.make(three[origin], b"%d %d" % (origin, receiver), 1)
        three[receiver].fetch(three[origin], 1)
        with pytest.raises(NothingToDo):
            await service.digests(us.number, AskDigests(comparison.replication_position(us.state, eu.number).position))
        merging_sites.exchange(three, 1)
        reply = await service.digests(
            us.number, AskDigests(comparison.replication_position(us.state, eu.number).position)
        )
        assert [realm for realm, _ in reply.digests] == [ROOT_REALM]


async def test_an_idle_region_is_compared_every_hour(autojump_clock: MockClock) -> None:
    primary, secondary, _ = divergence.synced_pair()
    pair = Pair(primary.state, secondary.state)
    for seconds, comparisons in ((3500, 1), (200, 2)):
        await pair.run(seconds)
        assert pair.asked.count(BeginComparing()) == comparisons


async def test_a_comparison_runs_when_a_failed_link_recovers(autojump_clock: MockClock) -> None:
    """It does not run while the link is down."""
    primary, secondary, _ = divergence.synced_pair()
    pair, end, remote = Pair(primary.state, secondary.state), FeedEnd(secondary), FeedEnd(primary)
    source = attrs.evolve(end.source(primary.region), progress=pair.progress)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(FeedClient(source).run)
        for sources, comparisons in (([remote], 1), ([], 1), ([remote], 2)):
            end.sources = sources
            await pair.run(100)
            assert pair.asked.count(BeginComparing()) == comparisons
        nursery.cancel_scope.cancel()


async def test_comparisons_are_rate_limited_while_the_link_flaps(autojump_clock: MockClock) -> None:
    """Each reads all rows in both regions. Only the comparison after a resync starts without delay."""
    primary, secondary, _ = divergence.synced_pair()
    pair = Pair(primary.state, secondary.state, request_delay_s=10)
    async with _every(1, lambda: setattr(pair.progress, "needs_comparison", True)), trio.open_nursery() as nursery:
        nursery.start_soon(pair.run, 250)
        await trio.sleep(150)
        assert pair.asked.count(BeginComparing()) == 1
        await pair.sync(primary, secondary)
    assert pair.asked.count(BeginComparing()) == 2


@pytest.mark.parametrize("failure", [SegmentLost("it is lost"), Unreachable("the wire is cut")], ids=["lost", "cut"])
async def test_data_that_the_primary_cannot_read_does_not_block_a_resync(
    autojump_clock: MockClock, failure: DwError
) -> None:
    """The next resync skips the data, and the file is still reported. After a link failure, the fetch is retried."""
    primary, secondary, files = divergence.synced_pair()
    divergence.overwrite_data(secondary, files[0])
    pair, is_lost = Pair(primary.state, secondary.state), isinstance(failure, SegmentLost)
    await pair.run(20)

    def fail(request: RegionRequest) -> None:
        if isinstance(request, FetchFiles):
            raise failure

    pair.before = fail
    await pair.sync(primary, secondary)
    await pair.sync(primary, secondary)
    assert pair.progress.problem == ("" if is_lost else "the wire is cut")
    pair.before = lambda _: None
    await pair.sync(primary, secondary)
    await pair.run(20)
    assert (pair.compared.paths, pair.repaired) == ((f"/{files[0]}",) if is_lost else (), 1)


async def test_files_that_a_repair_would_destroy_are_exported_first(autojump_clock: MockClock, tmp_path: Path) -> None:
    """Here the primary is the region with the damage."""
    primary, secondary, files = divergence.synced_pair()
    for inject, number in zip(
        (divergence.unlink_file, divergence.truncate_file, divergence.change_owner), files, strict=False
    ):
        inject(primary, number)
    pair = Pair(primary.state, secondary.state)
    pair.export_to(tmp_path, secondary)
    await pair.run(20)
    (directory,) = UnshippedStore(tmp_path).names()
    assert _contents(Path(directory)) == {str(number): b"bytes of %d" % number for number in files[:2]}
    assert pair.repaired == 1


def _contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


@pytest.mark.parametrize(("module", "limit_name"), [(divergent_export, "_DIFFERING_BYTES_MAX"), (merkle, "FOUND_MAX")])
async def test_no_automatic_repair_runs_if_the_files_cannot_be_exported(
    autojump_clock: MockClock, tmp_path: Path, module: object, limit_name: str
) -> None:
    """The files are too large, or the list of differences is incomplete. The next comparison retries."""
    primary, secondary, files = divergence.synced_pair()
    divergence.unlink_file(primary, files[0])
    pair = Pair(primary.state, secondary.state)
    pair.export_to(tmp_path, secondary)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, limit_name, 1)
        await pair.run(20)
    assert (pair.compared.paths[0], bool(pair.compared.repair_problem), pair.repaired) == ("/", True, 0)
    await pair.run(3700)
    assert (pair.compared.repair_problem, pair.repaired) == ("", 1)


async def test_a_resync_exports_the_files_that_its_diff_would_destroy(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    """No comparison ran before it. If the files cannot be exported, they are left in place."""
    primary, secondary, files = divergence.synced_pair()
    for inject, number in zip(
        (divergence.unlink_file, divergence.truncate_file, divergence.change_owner), files, strict=False
    ):
        inject(primary, number)
    pair, before = Pair(primary.state, secondary.state), secondary.view()
    pair.export_to(tmp_path, secondary)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(divergent_export, "_DIFFERING_BYTES_MAX", 1)
        await pair.sync(primary, secondary)
    assert (pair.progress.is_just_synced, secondary.view()) == (True, before)
    await pair.sync(primary, secondary)
    (directory,) = UnshippedStore(tmp_path).names()
    assert _contents(Path(directory)) == {str(number): b"bytes of %d" % number for number in files[:2]}
    assert secondary.view() == primary.view()


async def test_failing_diffs_do_not_block_a_resync(autojump_clock: MockClock) -> None:
    """The region is unchanged meanwhile. The fourth resync lists all inodes, and the fifth tries a diff again."""
    primary, secondary, files = divergence.synced_pair()
    primary.write(files[0], 0, b"new")
    pair, before = Pair(primary.state, secondary.state), secondary.rows()

    def cut(request: RegionRequest) -> None:
        if isinstance(request, AskSubtrees):
            raise Unreachable("the wire is cut")

    pair.before = cut
    for _ in range(3):
        await pair.sync(primary, secondary)
        assert secondary.rows() == before
    await pair.sync(primary, secondary)
    assert (secondary.view(), pair.progress.problem) == (primary.view(), "")
    await pair.sync(primary, secondary)
    assert pair.progress.problem == "the wire is cut"


async def test_a_large_volume_is_compared_in_slices_that_survive_an_outage(autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr(merkle, "_SLICE_ROWS", 20)
    primary, secondary, _ = divergence.synced_pair()
    files = [primary.make(b"more %d" % index).number for index in range(120)]
    ship(primary, secondary)
    for number in files[::9]:
        divergence.change_owner(secondary, number)
    pair = Pair(primary.state, secondary.state)

    def fail_for_a_while(_: RegionRequest) -> None:
        if 25 < trio.current_time() < 60:
            raise Unreachable("the link is down")

    pair.before = fail_for_a_while
    await pair.run(55)
    assert (pair.progress.compared, pair.progress.uncompared) == (None, "the link is down")
    await pair.run(600)
    assert (pair.compared.verdict.differing, pair.repaired) == (set(files[::9]), 1)
    spans = [span for request in pair.asked if isinstance(request, AskSubtrees) for span in request.spans]
    assert spans.count((0, 1)) == 1
    assert sum(isinstance(request, BeginComparing) for request in pair.asked) > 4
    await pair.sync(primary, secondary)
    assert secondary.view() == primary.view()
