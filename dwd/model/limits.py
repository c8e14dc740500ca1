"""Every bound of the system: the unit in the name, the reason beside it, the relations asserted.

Each bound says what happens at it: refuse, wait, drop or shed.
"""

from typing import Final

from dwd.model.checks import invariant
from dwd.model.units import KIB, MIB, TIB

NAME_BYTES_MAX: Final = 255  # refuse: ENAMETOOLONG; NAME_MAX of Linux
SYMLINK_BYTES_MAX: Final = 4095  # refuse: ENAMETOOLONG; PATH_MAX less the final NUL
FILE_BYTES_MAX: Final = 16 * TIB  # refuse: EFBIG
LINKS_MAX: Final = 65_000  # refuse: EMLINK; the figure of ext4
XATTR_NAME_BYTES_MAX: Final = 255  # refuse: ERANGE; XATTR_NAME_MAX of Linux
XATTR_VALUE_BYTES_MAX: Final = 64 * KIB  # refuse: E2BIG; XATTR_SIZE_MAX of Linux
XATTR_BYTES_PER_INODE_MAX: Final = 1 * MIB  # refuse: ENOSPC; one inode must not fill the log
XATTR_LIST_BYTES_MAX: Final = 64 * KIB  # refuse: E2BIG; XATTR_LIST_MAX of Linux: names, each with its NUL

SEGMENT_BYTES_MAX: Final = 8 * MIB  # refuse; one encode, one frame, one repair
SEGMENT_RANGES_MAX: Final = 4096  # refuse; bounds the time of one apply
SHARDS_MAX: Final = 32  # refuse; k+m of the widest protection
BLOCK_BYTES: Final = 16 * KIB  # of a shard: the unit of checksum, and the least that a read touches
BLOCKS_MAX: Final = 256  # of a shard: a longer one has larger blocks

FLIGHTS_MAX: Final = 8  # wait; segments that one mount has in the air: half at the disks, half ready for them (ADR 7)
INLINE_BYTES_MAX: Final = 64 * KIB  # of one write: more goes to a segment (D2)
INLINE_VOLUME_BYTES_HIGH: Final = 16 * MIB  # above this the mover packs inline data into segments

FRAME_BODY_BYTES_MAX: Final = 1 * MIB  # drop the connection; a message without its raw payload
FRAME_PAYLOAD_BYTES_MAX: Final = SEGMENT_BYTES_MAX  # drop the connection
READ_BYTES_MAX: Final = 2 * MIB  # refuse; a piece that is read ahead: a whole shard of 4+2
DIRECTORY_PAGE_ENTRIES_MAX: Final = 1024  # the reply is cut there; the cookie goes on
DIRECTORY_PAGE_BYTES_MAX: Final = 256 * KIB  # likewise: a link's target may have 4 KiB
REQUEST_FIELD_BYTES_MAX: Final = 128 * KIB  # refuse; twice the longest that POSIX has an errno for
LABEL_CHARACTERS_MAX: Final = 4096  # refuse; the path of a mount point
WELCOME_PROBLEMS_MAX: Final = 16  # the rest is counted; status has all
WELCOME_PROBLEM_CHARACTERS_MAX: Final = 500  # cut: all of them fit in the pipe of a mount that starts
CONVERSIONS_MAX: Final = 1024  # refuse: EOVERFLOW; conversions under way, of directories or files
SESSION_OUTCOMES_MAX: Final = 1 << 20  # refuse: EOVERFLOW; requests that a mount sends beyond its oldest unanswered one
INODE_NUMBERS_LENT_MAX: Final = 1 << 16  # refuse; of one TakeNumbers: what a mount does not use is lost
LEASE_TERM_S: Final = 2.0  # wait; a mount relies on its leases for so long after it has asked whether they stand
LEASE_INODES_MAX: Final = 256  # refuse; that one lease names
LEASE_IDS_MAX: Final = 1024  # refuse; leases in one command
LEASES_MAX: Final = 1 << 14  # shed: no more are granted; of a volume, in the memory of every node
LEASED_INODES_MAX: Final = 1 << 18  # likewise; that they name together: about 50 MiB
NODES_MAX: Final = 64  # refuse: EOVERFLOW; that were not removed: a leader holds a pipeline for each
TOKENS_MAX: Final = 1024  # refuse: EOVERFLOW; join tokens that have not expired
AUTHORITY_BYTES_MAX: Final = 8 * KIB  # refuse: EINVAL; the certificate of an authority (PEM), which has less than 1 KiB
READ_LEVELS_AT_ONCE_MAX: Final = 256  # refuse: EINVAL; inodes that one command gives a level to
REALMS_MAX: Final = 256  # refuse: EOVERFLOW; every change looks for its own
REALM_INODES_MAX: Final = 10_000  # refuse: ENOTEMPTY; in a directory of which a realm is made, by one command
REGION_NAME_CHARACTERS_MAX: Final = 64  # refuse: EINVAL; as of a node
OUTBOX_ROWS_MAX: Final = 1 << 22  # drop the oldest: whoever lacks them needs a whole sync; two hours at 500 a second
OUTBOX_BYTES_MAX: Final = 1024 * MIB  # likewise; of the state's store, which each replica has
OUTBOX_DROPPED_MAX: Final = 4096  # rows by one command, so that it takes bounded time
REPLICATED_MAX: Final = 4096  # refuse: EINVAL; entries in one command, likewise
BRICKS_MADE_MAX: Final = 256  # in a data folder, by their number: each is 257 folders; others are named by their paths
CONNECTIONS_MAX: Final = 256  # of one socket: the next takes the place of who asks for nothing, or is closed
PEER_BODY_BYTES_MAX: Final = 4 * MIB  # drop the connection; an append of Raft, with one entry of the largest kind
PEER_CONNECTIONS_MAX: Final = 1024  # of the peers' port, greeted; the next is closed at once
PEER_STRANGERS_MAX: Final = 64  # not greeted yet; the next takes the place of the oldest
LOG_TRAILING_ENTRIES: Final = 10_000  # before a snapshot: kept for followers who are not far behind
SNAPSHOT_PIECE_BYTES_MAX: Final = 1 * MIB  # refuse; one frame on its way to a follower

WAL_RECORD_BYTES_MAX: Final = 8 * MIB  # refuse; a batch must fit in one record
WAL_FILE_BYTES: Final = 16 * MIB  # preallocated; the next file is begun when the batch does not fit

invariant(SEGMENT_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX, "L1", "a segment must fit in a frame")
invariant(INLINE_BYTES_MAX < FRAME_BODY_BYTES_MAX, "L2", "an inline write must fit in a command")
invariant(WAL_RECORD_BYTES_MAX < WAL_FILE_BYTES, "L3", "a record must fit in a WAL file")
invariant(READ_BYTES_MAX <= FRAME_PAYLOAD_BYTES_MAX, "L4", "a read's reply must fit in a frame")
