"""System limits. Each name includes its unit, and the relations between limits are asserted below.

Each comment gives the reason for the limit and what happens when it is reached: refuse, wait, drop or shed.
"""

from typing import Final

from dwd.model.invariants import invariant
from dwd.model.units import KIB, MIB, TIB

NAME_BYTES_MAX: Final = 255  # refuse: ENAMETOOLONG; NAME_MAX of Linux
SYMLINK_BYTES_MAX: Final = 4095  # refuse: ENAMETOOLONG; PATH_MAX minus the final NUL
FILE_BYTES_MAX: Final = 16 * TIB  # refuse: EFBIG
LINKS_MAX: Final = 65_000  # refuse: EMLINK; same as ext4
XATTR_NAME_BYTES_MAX: Final = 255  # refuse: ERANGE; XATTR_NAME_MAX of Linux
XATTR_VALUE_BYTES_MAX: Final = 64 * KIB  # refuse: E2BIG; XATTR_SIZE_MAX of Linux
XATTR_BYTES_PER_INODE_MAX: Final = 1 * MIB  # refuse: ENOSPC; one inode must not fill the log
XATTR_LIST_BYTES_MAX: Final = 64 * KIB  # refuse: E2BIG; XATTR_LIST_MAX of Linux: names, each with its NUL

SEGMENT_BYTES_MAX: Final = 8 * MIB  # refuse; the unit of encoding, framing and repair
SEGMENT_PADDING_BYTES: Final = 32 * KIB  # a large encrypted or compressed segment is a multiple of this
STORED_BYTES_MAX: Final = SEGMENT_BYTES_MAX + SEGMENT_PADDING_BYTES  # refuse; a segment with its tags and padding
SEGMENT_RANGES_MAX: Final = 4096  # refuse; bounds the time of one apply
CONTENTS_RANGES_MAX: Final = 8192  # refuse: EOPNOTSUPP; file ranges that refer to one segment, clones included
EXTENTS_EDITED_MAX: Final = 512  # per file and Allocate or CloneRange; the mount continues with another command
UNNAMED_FILES_MAX: Final = 1 << 14  # refuse: EOPNOTSUPP; per volume, because one command may turn all into orphans
SHARDS_MAX: Final = 32  # refuse; k+m of the widest protection
BLOCK_BYTES: Final = 16 * KIB  # shard block: the unit of checksumming and the minimum read
BLOCKS_MAX: Final = 256  # per shard; a longer shard uses larger blocks

SEGMENT_WRITES_MAX: Final = 8  # wait; in-flight segment writes per mount: half on the disks, half queued (ADR 60)
INLINE_BYTES_MAX: Final = 64 * KIB  # per write; larger writes go to a segment
INLINE_VOLUME_BYTES_HIGH: Final = 16 * MIB  # above this, inline data is packed into segments

FRAME_BODY_BYTES_MAX: Final = 1 * MIB  # drop the connection; excludes the raw payload
FRAME_PAYLOAD_BYTES_MAX: Final = SEGMENT_BYTES_MAX  # drop the connection
READ_BYTES_MAX: Final = 2 * MIB  # refuse; one read-ahead chunk, which is a full shard at 4+2
CHUNK_BYTES: Final = 2 * MIB  # the aligned range of a file that has one fingerprint; part of the mount protocol
TREE_ENTRIES_MAX: Final = 2048  # the reply leaves out directories; with the longest names it still fits in a frame
TREE_ROOTS_MAX: Final = 1024  # refuse; directories from which one ReadTree starts
NEIGHBOR_BYTES_MAX: Final = 64 * KIB  # a larger file is not prefetched as a neighbor
MAP_BYTES_MAX: Final = 64 * MIB  # refuse; of a file, covered by one map
TICKET_S: Final = 30.0  # refuse; how long a ticket allows reads
NEIGHBORHOOD_BYTES: Final = 512 * KIB  # the aligned part of a segment in which neighbors begin
NEIGHBORS_MAX: Final = 256  # the reply leaves out the farthest
DIRECTORY_PAGE_ENTRIES_MAX: Final = 1024  # the reply is truncated; the cookie resumes the listing
DIRECTORY_PAGE_BYTES_MAX: Final = 256 * KIB  # likewise; a symlink target can be 4 KiB
REQUEST_FIELD_BYTES_MAX: Final = 128 * KIB  # refuse; twice the longest field that POSIX has an errno for
LABEL_CHARACTERS_MAX: Final = 4096  # refuse; the path of a mount point
WELCOME_PROBLEMS_MAX: Final = 16  # the rest are only counted; `dwd status` lists them all
WELCOME_PROBLEM_CHARACTERS_MAX: Final = 500  # truncate, so that all fit in a starting mount's pipe
CONVERSIONS_MAX: Final = 1024  # refuse: EOVERFLOW; directory or file conversions in progress
SESSION_OUTCOMES_MAX: Final = 1 << 20  # refuse: EOVERFLOW; requests a mount sends past its oldest unanswered one
SUSPENDED_SESSIONS_MAX: Final = 1024  # drop the oldest, whose mount can then no longer resume
BATCH_CHANGES_MAX: Final = 1024  # refuse; namespace changes in one batch of a mount's journal
INODE_NUMBERS_LENT_MAX: Final = 1 << 16  # refuse; per TakeNumbers; numbers a mount does not use are lost
LEASE_TERM_S: Final = 2.0  # wait; how long a mount trusts its leases after requesting confirmation
LEASE_INODES_MAX: Final = 256  # refuse; inodes per lease
LEASE_IDS_MAX: Final = 1024  # refuse; leases in one command
LEASES_MAX: Final = 1 << 14  # shed: no more are granted; per volume, held in memory on every node
LEASED_INODES_MAX: Final = 1 << 18  # likewise; total over all leases, about 50 MiB
FILE_LOCKS_MAX: Final = 4096  # refuse: ENOLCK; locks and waiting requests of one mount on one file, sent as one command
MOUNT_LOCKED_FILES_MAX: Final = 1 << 14  # refuse: ENOLCK; files with locks per mount
LOCKS_MAX: Final = 1 << 18  # refuse: ENOLCK; per volume, held in memory on every node
LOCK_RENEWAL_S: Final = 5.0  # how often a mount with locks proves that it is alive
LOCK_TIMEOUT_S: Final = 20  # the locks of a mount that is silent for this long yield to conflicting requests
NODES_MAX: Final = 256  # refuse: EOVERFLOW; excludes removed nodes; the leader keeps a pipeline for each
TOKENS_MAX: Final = 1024  # refuse: EOVERFLOW; unexpired join tokens
AUTHORITY_BYTES_MAX: Final = 8 * KIB  # refuse: EINVAL; a CA certificate (PEM), normally under 1 KiB
READ_LEVELS_AT_ONCE_MAX: Final = 256  # refuse: EINVAL; inodes whose read level one command sets
REALMS_MAX: Final = 256  # refuse: EOVERFLOW; every change looks up its realm
REALM_INODES_MAX: Final = 10_000  # refuse: ENOTEMPTY; inodes that one command moves into a new realm
REGION_NAME_CHARACTERS_MAX: Final = 64  # refuse: EINVAL; same as a node name
# drop the oldest; a region that lacks them needs a full resync. Two hours at 500 rows/s.
OUTBOX_ROWS_MAX: Final = 1 << 22
OUTBOX_BYTES_MAX: Final = 1024 * MIB  # likewise; stored in the state store of every replica
OUTBOX_DROPPED_MAX: Final = 4096  # rows dropped per command, to bound its duration
REPLICATED_MAX: Final = 4096  # refuse: EINVAL; entries per command, for the same reason
BRICKS_MADE_MAX: Final = 256  # bricks created by count, each with 257 directories; give paths for more
CONNECTIONS_MAX: Final = 256  # per socket; a new connection replaces an idle one or is closed
PEER_BODY_BYTES_MAX: Final = 4 * MIB  # drop the connection; fits a Raft append with one maximum-size entry
PEER_CONNECTIONS_MAX: Final = 4096  # peer connections past the handshake; further ones are closed at once
PEER_STRANGERS_MAX: Final = 64  # connections still in the handshake; a new one replaces the oldest
LOG_TRAILING_ENTRIES: Final = 10_000  # entries kept before a snapshot, for slightly lagging followers
SNAPSHOT_PIECE_BYTES_MAX: Final = 1 * MIB  # refuse; one frame of a snapshot transfer

WAL_RECORD_BYTES_MAX: Final = 8 * MIB  # refuse; a batch must fit in one record
WAL_FILE_BYTES: Final = 16 * MIB  # preallocated; a new file is started when a batch does not fit
LOG_RESERVE_BYTES: Final = 8 * MIB  # reserved for the WAL; when it is used up on a full disk, changes wait

invariant(SEGMENT_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX, "L1", "a segment must fit in a frame")
invariant(INLINE_BYTES_MAX < FRAME_BODY_BYTES_MAX, "L2", "an inline write must fit in a command")
invariant(WAL_RECORD_BYTES_MAX < WAL_FILE_BYTES, "L3", "a record must fit in a WAL file")
invariant(READ_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX, "L4", "a read reply must fit in a frame")

USERS_MAX: Final = 1000  # more are refused
JOBS_MAX: Final = 64  # scheduled jobs; more are refused
SNAPSHOTS_MAX: Final = 256  # more are refused
QUOTAS_MAX: Final = 4096  # refuse: EOVERFLOW; directory quotas, held in memory on every node
QUOTA_WINDOW_S: Final = 1.0  # how long a mount relies on a quota's usage and limits
PARTITIONED_DIRECTORIES_MAX: Final = 256  # refuse: EOVERFLOW
PARTITION_GROUPS_MAX: Final = 64  # refuse; including the root group; the root leader polls each replica
PARTITION_MAP_PAGE_MAX: Final = 4096  # the reply is truncated; a further request continues it
