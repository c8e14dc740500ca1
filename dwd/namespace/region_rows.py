"""The rows of regions and realms: typed access, as state.py has it for the other tables."""

from collections.abc import Iterator

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import ROOT_REALM, RealmId, RealmMode, RegionId, RegionStanding
from dwd.namespace import keys, records
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.namespace.state import State


def regions(state: State) -> Iterator[RegionRecord]:
    """All that ever were, this one too, in the order of their ids."""
    return iter(_known(state).values())


def _known(state: State) -> dict[RegionId, RegionRecord]:
    """They are few, and every question and word of another region asks for them several times."""
    if state.known_regions is None:
        found = (records.REGION.decode(raw) for _, raw in state.store.range(*keys.table(b"R")))
        state.known_regions = {record.id: record for record in found}
    return state.known_regions


def find_region(state: State, number: RegionId) -> RegionRecord | None:
    """The record of a region, or None."""
    return _known(state).get(number)


def is_witness(state: State) -> bool:
    """Whether this region votes and has no data."""
    record = find_region(state, state.volume.region)
    return record is not None and record.witness


def has_copy_abroad(state: State) -> bool:
    """Whether another region has the data, too."""
    others = (one for one in regions(state) if one.id != state.volume.region)
    return any(not one.witness and one.standing is not RegionStanding.REMOVED for one in others)


def put_region(state: State, record: RegionRecord) -> None:
    """Keep a region. Whoever is going through them goes on with those of before."""
    state.known_regions = dict(sorted((_known(state) | {record.id: record}).items()))
    state.put(keys.region(record.id), records.REGION.encode(record))


def moment(region: RegionRecord, index: LogIndex) -> LogIndex:
    """An index of our log, the latest known, at which we had no more than `index` of a region's outbox."""
    return max((ours for its, ours in region.marks if its <= index), default=LogIndex(0))


def realms(state: State) -> dict[RealmId, RealmRecord]:
    """All of them, which are few: every change asks for its own. The caller leaves it as it is."""
    if state.known_realms is None:
        found = (records.REALM.decode(raw) for _, raw in state.store.range(*keys.table(b"H")))
        state.known_realms = {record.id: record for record in found}
    return state.known_realms


def put_realm(state: State, record: RealmRecord) -> None:
    """Keep a realm."""
    known = realms(state).get(record.id)
    if record.mode is RealmMode.ACTIVE_ACTIVE or (known is not None and known.merges):
        record = replace(record, merges=True)
    if known is not None and known.renewed > record.renewed:
        record = replace(
            record, promised=known.promised, promised_to=known.promised_to, renewed=known.renewed
        )  # whatever else is said of it, our word stands
    realms(state)[record.id] = record
    state.put(keys.realm(record.id), records.REALM.encode(record))


def end_merging(state: State, record: RealmRecord) -> RealmRecord:
    """It was made active-active by a home that had been replaced: that does not count."""
    single = realms(state)[record.id] = replace(record, changed=state.index, mode=RealmMode.HOME, merges=False)
    put_realm(state, single)
    return single


def is_copied(state: State, realm: RealmRecord) -> bool:
    """Whether a whole sync is to put its home's rows in the place of ours; of an active-active realm that is rare."""
    home = find_region(state, realm.home)
    return home is not None and home.torn and not (realm.merges and home.merging)


def realm_of(state: State, number: InodeNumber) -> RealmId:
    """The realm of an inode; what is not here is nobody's, which is the root's."""
    inode = state.find_inode(number)
    return ROOT_REALM if inode is None else inode.realm
