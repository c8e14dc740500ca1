"""The replicated list of a volume's bucket bricks. A brick's record has its state, and a document has its URL."""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

import msgspec

from dwd.model.buckets import BUCKET_BRICKS, BUCKET_DOMAIN, FIRST_BUCKET, NO_NODE
from dwd.model.errors import BrickFault, NamespaceRefusal, Overloaded
from dwd.model.ids import BrickId, LogIndex
from dwd.model.topology import BrickAdminState
from dwd.ports import Brick
from dwd.statemachine.cluster.documents import find_document
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import PutBrick
from dwd.statemachine.schema.records import BrickRecord
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

DOCUMENT_KIND: Final = keys.BUCKETS
OpenBucket: TypeAlias = Callable[[str, BrickId], Brick]  # from its URL; blocks, and raises BrickFault or a Refusal


class BucketLocation(msgspec.Struct, frozen=True):
    """The document of a bucket brick, named by the brick's id."""

    url: str


def present_bucket(state: State) -> BrickRecord | None:
    """Return the record of the bucket brick that has not been removed. A volume has at most one."""
    rows = state.store.range(keys.brick(FIRST_BUCKET), keys.brick(BrickId(BUCKET_BRICKS.stop)))
    buckets = (records.BRICK.decode(raw) for _, raw in rows)
    return next((brick for brick in buckets if brick.admin_state is not BrickAdminState.REMOVED), None)


def present_bucket_url(state: State) -> str | None:
    """Return the URL of the bucket brick that has not been removed."""
    record = present_bucket(state)
    document = None if record is None else find_document(state, DOCUMENT_KIND, str(record.id))
    return None if document is None else msgspec.json.decode(document.value, type=BucketLocation).url


def listed_partitions(state: State, group: int) -> list[int] | None:
    """Return the partitions whose objects a group lists, in any thread. The root group also owns unknown ones."""
    return [record.id for record in state.partitions.by_id.copy().values() if record.is_visible] if group else None


class Buckets:
    """The bucket bricks of a volume."""

    def __init__(
        self, metadata: Metadata, open_bucket: OpenBucket, *, check_new: Callable[[], Awaitable[None]]
    ) -> None:
        self._metadata = metadata
        self._open_bucket = open_bucket
        self._documents = Documents(metadata, DOCUMENT_KIND, BucketLocation, len(BUCKET_BRICKS))
        self.check_new: Final = check_new  # may refuse to add a bucket

    @property
    def present(self) -> BrickRecord | None:
        """The record of the volume's bucket brick, if it has one."""
        return present_bucket(self._metadata.state)

    def url(self, brick: BrickId) -> str:
        """Return the URL of a registered bucket brick. Raises BrickFault."""
        location = self._documents.get(str(brick))
        if location is None:
            raise BrickFault(f"the URL of brick {brick} is not recorded")
        return location.url

    def opener(self, brick: BrickId) -> Callable[[], Brick]:
        """Return a function that opens a registered bucket brick, and that may run in any thread."""
        return partial(self._open_bucket, self.url(brick), brick)

    def next_id(self, url: str) -> BrickId:
        """Return the id for a new bucket brick, which an interrupted addition may have reserved. Raises Overloaded."""
        for brick_id in map(BrickId, BUCKET_BRICKS):
            is_free = self._metadata.state.find_brick(brick_id) is None
            if is_free and self._documents.get(str(brick_id)) in {None, BucketLocation(url)}:
                return brick_id
        raise Overloaded(f"the volume has used all of its {len(BUCKET_BRICKS)} bucket ids, and ids are never reused")

    async def register(self, brick: BrickId, url: str, uuid: bytes) -> None:
        """Durably put an initialized prefix into service. Raises NamespaceRefusal(ESTALE) if the id is taken."""

        def reserve(known: BucketLocation | None) -> BucketLocation:
            if known is not None and known.url != url:
                raise NamespaceRefusal(errno.ESTALE)
            return BucketLocation(url)

        await self._documents.update(str(brick), reserve)
        await self._metadata.perform(
            PutBrick(brick, uuid, NO_NODE, 1.0, BrickAdminState.ACTIVE, BUCKET_DOMAIN, "", LogIndex(0))
        )
        await self._metadata.barrier()
