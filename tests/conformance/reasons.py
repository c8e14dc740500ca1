"""Why tests of public suites cannot run on a mount: what each suite says of itself, and what stands behind that.

Rule: a skip that nothing here explains is shown as such, and is no clean run.
"""

import re
from typing import Final

_NO_HANDLER: Final = "pyfuse3 has no handler for it, and the kernel answers EOPNOTSUPP or ENOTTY by itself"
_NO_DEVICE: Final = "the volume is a folder: there is no block device beneath for the test to format, cut or read"
_BY_NAME: Final = "the suite lists the file systems that can, by name; ours is `fuse` to it"
_REASONS: Final[tuple[tuple[re.Pattern[str], str], ...]] = tuple(
    (re.compile(pattern), why)
    for pattern, why in (
        (r"uses (chflags|O_SHLOCK|prependacl)", "Linux has no chflags(2), no O_SHLOCK and no NFSv4 ACLs"),
        (r"answers NotImplemented", "the gateway does not implement this part of S3"),
        (r"skipped by s3-tests", "needs a storage class, a key service or an extension of Ceph"),
        (r"uses EROFS rename", "between two mounts Linux says EXDEV before it looks whether one is read-only"),
        (r"--pathological", "stress-ng leaves it out, for it may hang the machine"),
        (r"uses birthtime|creation time", "birth times need FUSE_STATX, for which pyfuse3 has no handler"),
        (r"xfs_io (fcollapse|finsert|funshare)", "fallocate: FUSE does not pass on these modes"),
        (r"[Rr]eflink|Dedupe|duperemove|CoW|exchange.?range", "FICLONE, FIDEDUPERANGE: FUSE has no request for them"),
        (r"fiemap|bmap|delayed allocation", "FIEMAP: FUSE has no request for it in any version"),
        (r"xfs_io (label|fssetxattr|lsattr|resblks|fsmap)|chattr|extsize|FS_IOC|label", f"ioctl: {_NO_HANDLER}"),
        (r"[Ff]reez|shutdown|FITRIM|TRIM|casefold|defragmentation|encrypt|verity|inlinecrypt", f"ioctl: {_NO_HANDLER}"),
        (r"startupdate|encpolicy|file_attr", f"ioctl: {_NO_HANDLER}"),
        (r"swapfile|swapon", "swap files need FUSE_BMAP on a block device (fuseblk)"),
        (r"[Qq]uota", "quotas of users: quotactl(2) reaches file systems on block devices only"),
        (r"dax", "DAX is virtiofs's alone"),
        (r"block (disk|device)|local device|LOGDEV|LOGWRITES_DEV|SCRATCH_DEV_POOL|RTDEV|device-mapper|dm-", _NO_DEVICE),
        (r"sector size|block size|mkfs_sized|mkfs_blocksized|_scratch_mkfs|duplicate fsid", _NO_DEVICE),
        (r"unrestricted byte streams|ACL count|timestamp bounds|not supported by|not supported on", _BY_NAME),
        (r"idmapped", "idmapped mounts: the kernel wants FUSE_ALLOW_IDMAP, which libfuse 3.14 does not know"),
        (r"ISO9660|squashfs|NFS|userns|io_uring|CONFIG_|modules\.builtin|not found in|Couldn't find|requires? kernel",
         "not of this kernel, or not installed here"),
        (r"other file systems than ours|table of interpreters", "not about the file system that is mounted"),
        (r"of the whole machine", "left out by us: it switches processors off, on a machine that is not ours alone"),
        (r"huge file size", "ours: a file ends before 8 EiB (FILE_BYTES_MAX)"),
        (r"binderfs|selinux|need fio|xfs_io madvise|cgroup2|module not found|setdeleg|IO_URING",
         "not of this kernel, or not installed here"),
        (r"not built|not installed|utility required|program .*required|executable not found|needs .* installed",
         "a program that is not built or not installed here"),
    )
)  # fmt: skip
UNEXPLAINED: Final = "not explained"


def explain(said: str) -> str:
    """What stands behind a skip, by what the suite says of it."""
    return next((why for pattern, why in _REASONS if pattern.search(said)), UNEXPLAINED)
