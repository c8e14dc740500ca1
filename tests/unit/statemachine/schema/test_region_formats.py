"""The changes that regions made to the formats of commands and records, version by version."""

from typing import Final

from msgspec.structs import replace

from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.statemachine.schema.commands import Replicate, Transfer, decode_command, encode_command
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import StableCut
from tests.unit.statemachine.schema.examples import REALM, RECORDS, SHIPPED, command, pinned

WITH_REALMS: Final = {"PutRealm", "EnterRegions", "Replicate", "Transfer"}  # these commands contain a realm


def differing(before: str, after: str) -> set[str]:
    """Return the names that are new in a version or are encoded differently."""
    known = pinned(before)
    return {name for name, raw in pinned(after).items() if raw != known.get(name)}


def test_older_region_encodings_decode_with_defaults() -> None:
    realm = replace(REALM, voters=())
    replicate = Replicate(RegionId(1), LogIndex(7), (SHIPPED, replace(SHIPPED, operation=realm)), LogIndex(12))
    assert decode_command(pinned("commands_v1.8.txt")["Replicate"]) == command(replicate)
    assert decode_command(pinned("commands_v1.8.txt")["PutRealm"]) == command(realm)
    before, after = (decode_command(pinned(f"commands_v1.{minor}.txt")["Transfer"]) for minor in (10, 11))
    assert before == after
    for name, raw in pinned("records_v1.5.txt").items():
        record, layout = RECORDS[name]
        if isinstance(record, RealmRecord):
            record = replace(record, voters=(), former_voters=(), ended=0, promised=0, promised_to=0, renewed=0)
        assert layout.decode(raw) == record
    for name, raw in (*pinned("records_v1.6.txt").items(), *pinned("records_v1.11.txt").items()):
        record, layout = RECORDS[name]
        assert layout.decode(raw) == record


def test_each_region_format_version_changes_only_the_expected_encodings() -> None:
    before, after = pinned("commands_v1.7.txt"), pinned("commands_v1.8.txt")
    assert {name: raw for name, raw in after.items() if name in before} == before
    new = {"Promise", "CastVote", "EndVoting", "LimitRegion"}
    assert differing("commands_v1.8.txt", "commands_v1.9.txt") == WITH_REALMS | new
    assert differing("commands_v1.9.txt", "commands_v1.10.txt") == {"LeaveWhiteout"}
    assert differing("commands_v1.10.txt", "commands_v1.11.txt") == {"Transfer"}
    assert differing("commands_v1.11.txt", "commands_v1.12.txt") == {"GiveWay"}
    assert differing("commands_v1.12.txt", "commands_v1.13.txt") == {"SettleChanges"}
    assert differing("commands_v1.13.txt", "commands_v1.14.txt") == {"MergeByName"}
    assert {
        name for name in differing("records_v1.4.txt", "records_v1.5.txt") if name in pinned("records_v1.4.txt")
    } == {*("V", "V-levels", "I", "I-protected", "I-level")}
    assert differing("records_v1.5.txt", "records_v1.6.txt") == {"w", "H", "R", "R-limited"}
    assert differing("records_v1.6.txt", "records_v1.7.txt") == {"R", "R-limited"}
    assert differing("records_v1.7.txt", "records_v1.8.txt") == {"j", "P-former"}
    assert differing("records_v1.8.txt", "records_v1.9.txt") == {"m"}
    assert differing("commands_v1.14.txt", "commands_v1.15.txt") == {"Replicate"}
    assert differing("commands_v1.15.txt", "commands_v1.16.txt") == {"Uncover", "Replicate"}
    assert differing("records_v1.9.txt", "records_v1.10.txt") == {"w", "F"}
    assert differing("commands_v1.16.txt", "commands_v1.17.txt") == {"AwaitSync"}
    assert differing("records_v1.10.txt", "records_v1.11.txt") == {"y"}
    assert differing("records_v1.11.txt", "records_v1.12.txt") == {"R", "R-limited", "R-passed"}
    assert differing("commands_v1.17.txt", "commands_v1.18.txt") == {"TakeMixture"}
    assert differing("commands_v1.18.txt", "commands_v1.19.txt") == WITH_REALMS
    assert differing("commands_v1.19.txt", "commands_v1.20.txt") == {"Transfer", "CopyAnew"}
    assert differing("records_v1.12.txt", "records_v1.13.txt") == {"R", "R-limited", "R-passed"}
    assert differing("commands_v1.20.txt", "commands_v1.21.txt") == {"PutOffCopy"}
    assert differing("records_v1.13.txt", "records_v1.14.txt") == {"p"}


def test_a_transfer_with_a_stable_cut_keeps_its_encoding() -> None:
    """The golden examples have no cut, like older logs."""
    cut = StableCut(5, LogIndex(9), ((RegionId(2), LogIndex(7)),))
    raw = encode_command(command(Transfer(RegionId(1), LogIndex(12), cut=cut)))
    assert bytes.fromhex("93050991920207") in raw
    assert decode_command(raw).operation == Transfer(RegionId(1), LogIndex(12), cut=cut)
