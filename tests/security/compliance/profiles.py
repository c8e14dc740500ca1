"""Enabling compliance profiles on a test volume."""

import os

from tests.mount.volume import dwd, dwfs

SECRET = b"diagnosis: planted"


def new_key(directory):
    (key := directory / "root.key").touch(0o600)
    key.write_bytes(os.urandom(32))
    return key


def serve(volume, *options):
    dwd("serve", "--background", "--data", volume.data, *options)
    return volume


def enable(node, profile):
    node.request("audit set", "--retention-days", "2190", "--yes")
    assert node.request("compliance enable", profile, "--yes")["enabled"]


def refusal(node, command, *arguments):
    return node.request(command, *arguments, check=False)["error"]["message"]


def unmet(node, profile):
    return node.request("compliance enable", profile, "--dry-run", check=False)["unmet"]


def refused_mount(data, at, *options):
    at.mkdir(exist_ok=True)
    done = dwfs("mount", *(("--data", data) if data else ()), *options, at, check=False)
    assert not os.path.ismount(at)
    return done.stderr
