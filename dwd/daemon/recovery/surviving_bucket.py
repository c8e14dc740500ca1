"""The bucket of a volume that is to be recovered. All functions block, and raise the errors of `S3Bucket`."""

import secrets
from collections.abc import Sequence
from contextlib import closing
from functools import partial

import attrs

from dwd.codec.checkpoint import CheckpointSeal
from dwd.codec.superblock import Superblock
from dwd.model.errors import NotFound
from dwd.model.partition_ids import ROOT_GROUP
from dwd.storage.bricks.io.bucket_identity import examine_prefix, replace_superblock
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.bucket_claims import Claim, ClaimObject
from dwd.storage.metastore.recovery_sources import Base


@attrs.frozen
class SurvivingBucket:
    """A bucket brick and the root group's checkpoints, newest first."""

    url: str
    superblock: Superblock
    seals: Sequence[CheckpointSeal]

    def checkpoints(self, group: int = ROOT_GROUP) -> BucketCheckpoints:
        """Return the store of a group's checkpoints."""
        return BucketCheckpoints(self.url, self.superblock.volume, group)

    def bases(self, group: int = ROOT_GROUP) -> list[Base]:
        """Return a group's checkpoints as sources of a state."""
        store = self.checkpoints(group)
        return [
            Base("checkpoint", store.location(seal), partial(store.extract, seal), seal.applied, seal.taken)
            for seal in (self.seals if group == ROOT_GROUP else store.find())
        ]

    def claim(self, *, contests: bool) -> Claim | None:
        """Return the last daemon's claim. With `contests`, raise DataBusy if that daemon is still serving."""
        with closing(ClaimObject(self.url, self.superblock.uuid)) as stored:
            return stored.contest(None) if contests else stored.read()

    def taken_over(self) -> "SurvivingBucket":
        """Give the brick a new UUID, so that the volume's former nodes, should they return, take it offline."""
        superblock = attrs.evolve(self.superblock, uuid=secrets.token_bytes(len(self.superblock.uuid)))
        replace_superblock(self.url, superblock)
        return attrs.evolve(self, superblock=superblock)


def find_bucket(url: str) -> SurvivingBucket:
    """Read a bucket brick. Raises NotFound, VolumeMismatch."""
    superblock = examine_prefix(url)
    if superblock is None:
        raise NotFound(f"{url} holds no volume; check the prefix and AWS_ENDPOINT_URL")
    return SurvivingBucket(url, superblock, BucketCheckpoints(url, superblock.volume).find())
