"""Random permissions, and probes of what they allow."""

import os
import struct
import subprocess

GROUPS = [2000, 2001, 3000, 3001, 4000]


def random_acl(generator):
    def entry(tag, number=0xFFFFFFFF):
        return struct.pack("<HHI", tag, generator.choice([0, 1, 3, 4, 5, 6, 7, 7, 7]), number)

    users = [entry(0x02, uid) for uid in sorted(generator.sample([2000, 2001, 2002], generator.randint(0, 2)))]
    groups = [entry(0x08, gid) for gid in sorted(generator.sample(GROUPS, generator.randint(0, 3)))]
    return b"".join([struct.pack("<I", 2), entry(0x01), *users, entry(0x04), *groups, entry(0x10), entry(0x20)])


def describe_tree(root):
    found = {}
    for path in root.rglob("*"):
        status = path.lstat()
        names = sorted(name for name in os.listxattr(path, follow_symlinks=False) if name.startswith("system."))
        acls = [os.getxattr(path, name) for name in names]
        found[str(path.relative_to(root))] = (oct(status.st_mode), status.st_uid, status.st_gid, acls)
    return found


def reads(directory, path, *privileges):
    command = ["setpriv", "--reuid=1001", "--regid=1001", "--clear-groups", *privileges, "cat", path]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.stdout == "x" or "Permission denied" in done.stderr, done
    return not done.returncode
