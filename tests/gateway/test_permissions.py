"""The gateway's permission checks, compared with the kernel's on the same random trees."""

import errno
import json
import os
import random
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from tests.gateway.harness import add_user, url_of
from tests.gateway.permissions import GROUPS, describe_tree, random_acl
from tests.harness.sizes import LONG
from tests.mount.volume import run

pytestmark = [pytest.mark.mount, pytest.mark.slow]
USERS = {2000: (2000, [3000]), 2001: (2001, [3000, 3001]), 2002: (3001, []), 0: (0, [])}
DIRECTORIES = ["a", "a/d", "b", "b/d", "c"]
FILES = [f"{directory}/{name}" for directory in DIRECTORIES[:4] for name in ("f", "g")]
PATHS = [*DIRECTORIES, *FILES, "a/new", "a/d/new", "b/new", "c/new", "a/f/x", "link/f", "link/new"]
# What each request corresponds to. A PUT replaces a file, so it must be both writable and replaceable.
KERNEL = r"""
import errno, json, os, sys
def put(path):
    if os.path.lexists(path):
        os.close(os.open(path, os.O_WRONLY))
        os.rename(path, path + "~"); os.rename(path + "~", path)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666))
def read(path):
    os.read(file := os.open(path, os.O_RDONLY), 1); os.close(file)
def listing(path):
    os.listdir(path); os.stat(path + "/.")
def delete(path):
    (os.rmdir if os.path.isdir(path) else os.unlink)(path)
calls = dict(read=read, list=listing, stat=os.stat, put=put, mkdir=os.mkdir, delete=delete, rename=os.rename)
os.chdir(sys.argv[1])
results = []
for uid, gid, groups, name, *paths in json.loads(sys.argv[2]):
    os.seteuid(0); os.setgroups(groups); os.setegid(gid); os.seteuid(uid)
    try:
        shared = os.path.isdir(above := os.path.dirname(paths[0]) or ".") and os.stat(above).st_mode & 0o2020 == 0o2020
        os.umask(0o002 if shared else 0o022)
        calls[name](*paths); results.append("")
    except OSError as error:
        results.append(errno.errorcode[error.errno])
print(json.dumps(results))
"""


def build(root, seed):
    generator = random.Random(seed)
    root.mkdir()
    root.chmod(0o777)
    (root / "link").symlink_to("a/d")
    for name in (*DIRECTORIES, *FILES):
        (root / name).mkdir() if name in DIRECTORIES else (root / name).write_bytes(b"x")
    for name in (*DIRECTORIES, *FILES):
        os.chown(root / name, generator.choice(list(USERS)), generator.choice(GROUPS))
        mode = generator.getrandbits(9) | generator.getrandbits(9)
        special = generator.choice([0, 0, 0o1000, 0o2000]) if name in DIRECTORIES else 0
        (root / name).chmod(mode | special)
        if generator.random() < 0.4:
            os.setxattr(root / name, "system.posix_acl_access", random_acl(generator))
        if name in DIRECTORIES and generator.random() < 0.3:
            os.setxattr(root / name, "system.posix_acl_default", random_acl(generator))


@pytest.fixture(scope="module")
def users(site):
    return {
        uid: add_user(
            site.volume.data, f"u{uid}", uid, "--gid", gid, *(["--groups", ",".join(map(str, more))] * bool(more))
        )
        for uid, (gid, more) in USERS.items()
    }


@pytest.fixture
def reference():
    directory = Path(tempfile.mkdtemp())
    directory.chmod(0o755)
    try:
        os.setxattr(directory, "system.posix_acl_default", random_acl(random.Random(0)))
        os.removexattr(directory, "system.posix_acl_default")
    except OSError as error:
        directory.rmdir()
        if error.errno != errno.EOPNOTSUPP:
            raise
        pytest.skip("the temporary directory does not support ACLs")
    yield directory / "tree"
    shutil.rmtree(directory)


@pytest.mark.parametrize("seed", range(200) if LONG else [*range(2), 23])  # 23: two groups grant r and x
def test_the_gateway_enforces_the_same_permissions_as_the_kernel(site, home_dir, users, reference, seed):
    generator, tree = random.Random(seed), home_dir / "tree"
    build(reference, seed)
    build(tree, seed)
    calls = []
    for _ in range(120):
        uid = generator.choice([*USERS, *list(USERS)[:3] * 3])
        name = generator.choices(["read", "list", "stat", "put", "mkdir", "delete", "rename"], [4, 3, 2, 4, 1, 1, 1])[0]
        calls.append((uid, *USERS[uid], name, *generator.sample(PATHS, 2 if name == "rename" else 1)))
    expected = json.loads(run(sys.executable, "-c", KERNEL, reference, json.dumps(calls)).stdout)
    for (uid, _, _, name, path, *target), kernel in zip(calls, expected, strict=True):
        method = {"put": "PUT", "delete": "DELETE", "mkdir": "POST", "rename": "POST"}.get(name, "GET")
        query = "" if name in {"put", "delete"} else f"?op={name}"
        query += f"&to=/{home_dir.name}/tree/{target[0]}" if target else ""
        reply = site.gateway.request(users[uid], method, url_of(f"{home_dir.name}/tree/{path}") + query)
        gateway = reply.json["errno"] if reply.status >= 400 else ""
        if name == "rename":  # several errors may apply, and POSIX does not order them
            assert bool(gateway) == bool(kernel), (uid, name, path, target, gateway, kernel)
        else:
            assert gateway == kernel, (uid, name, path)
    assert describe_tree(tree) == describe_tree(reference)
    assert "EACCES" in expected and "" in expected  # noqa: PT018
