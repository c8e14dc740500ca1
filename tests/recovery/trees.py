"""A sample tree, and the comparison of its copies."""

import os

from tests.mount.volume import run

BIG = os.urandom(9 << 20)


def populate(top):
    (top / "sub/deep").mkdir(parents=True)
    (top / "big").write_bytes(BIG)
    (top / "small").write_text("small")
    (top / "sub" / os.fsdecode(b"\xff name")).write_text("odd")
    os.link(top / "small", top / "sub/link")
    (top / "sub/symlink").symlink_to("../big")
    os.mkfifo(top / "sub/fifo")
    with (top / "sparse").open("wb") as file:
        file.seek(20 << 20)
        file.write(b"end")
        file.truncate(30 << 20)
    os.setxattr(top / "big", "user.tag", b"value")
    os.chown(top / "small", 12, 34)
    (top / "small").chmod(0o6755)
    run("setfacl", "-m", "u:7:rx,d:g:9:r", top / "sub")


def assert_same(expected, actual):
    assert run("rsync", "-aAXHni", "--checksum", "--delete", f"{expected}/", f"{actual}/").stdout == ""
