"""Permission checks as other users see them: modes, the sticky, setgid and setuid bits, and ACLs."""

import os
import shutil
import stat
import tempfile
from pathlib import Path

import pytest

from tests.mount.volume import NOBODY, Completed, Volume, run

pytestmark = [pytest.mark.mount, pytest.mark.skipif(os.getuid() != 0, reason="switching users requires root")]

_OTHER_UID = 12345


def _as_user(uid: int, script: str, directory: Path, groups: tuple[int, ...] = ()) -> Completed:
    return run("sh", "-c", script, check=False, cwd=directory, user=uid, groups=groups)


@pytest.fixture
def open_directory(directory: Path) -> Path:
    """A directory with mode 0777."""
    directory.chmod(0o777)
    return directory


@pytest.mark.parametrize(("groups", "keeps_setgid"), [((), False), ((777,), True)])
def test_setting_an_acl_clears_setgid_unless_the_owner_is_in_the_group(
    groups: tuple[int, ...], keeps_setgid: bool, open_directory: Path
) -> None:
    """As with chmod, a non-member must not be able to create a program that runs as the group."""
    path = open_directory / "program"
    path.touch()
    os.chown(path, _OTHER_UID, 777)
    path.chmod(0o2755)
    assert _as_user(_OTHER_UID, "setfacl -m u::rwx,g::rwx,o::rx program", open_directory, groups).returncode == 0
    assert stat.S_IMODE(path.stat().st_mode) == (0o2775 if keeps_setgid else 0o775)


def test_modes_are_enforced_for_owner_group_and_others(open_directory: Path) -> None:
    path = open_directory / "secret"
    path.write_bytes(b"secret\n")
    os.chown(path, _OTHER_UID, 777)
    path.chmod(0o640)
    assert _as_user(NOBODY, "cat secret", open_directory).returncode != 0
    assert _as_user(NOBODY, "cat secret", open_directory, (777,)).stdout == "secret\n"
    assert _as_user(NOBODY, "echo x >>secret", open_directory, (777,)).returncode != 0
    assert _as_user(_OTHER_UID, "echo x >>secret && cat secret", open_directory).stdout == "secret\nx\n"
    assert _as_user(
        NOBODY, "chmod 666 secret || chown 65534 secret || touch -d 2001-01-01 secret", open_directory
    ).returncode
    assert path.stat().st_mode & 0o777 == 0o640
    open_directory.chmod(0o755)
    assert _as_user(NOBODY, "mv secret other || rm -f secret || touch new || mkdir new", open_directory).returncode


def test_new_files_belong_to_their_creator_and_honor_the_umask(open_directory: Path) -> None:
    assert (
        _as_user(NOBODY, "umask 027; touch file; mkdir dir; mkfifo pipe; ln -s x link", open_directory).returncode == 0
    )
    for name, mode in (("file", 0o640), ("dir", 0o750), ("pipe", 0o640), ("link", 0o777)):
        found = (open_directory / name).lstat()
        assert (found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)) == (NOBODY, NOBODY, mode)


def test_only_owners_can_remove_or_rename_in_a_sticky_directory(open_directory: Path) -> None:
    open_directory.chmod(0o1777)
    _as_user(_OTHER_UID, "touch theirs", open_directory)
    refused = _as_user(NOBODY, "rm -f theirs", open_directory)
    assert refused.returncode
    assert "Operation not permitted" in refused.stderr
    assert _as_user(NOBODY, "mv theirs mine", open_directory).returncode
    assert _as_user(NOBODY, "touch own && mv -f own theirs", open_directory).returncode
    assert _as_user(_OTHER_UID, "mv theirs moved && rm moved", open_directory).returncode == 0


def test_setgid_is_inherited(open_directory: Path) -> None:
    """Entries of a setgid directory get its group, and subdirectories also get the setgid bit."""
    os.chown(open_directory, 0, 4242)
    open_directory.chmod(0o2777)
    assert _as_user(NOBODY, "touch file; mkdir -p dir/sub", open_directory).returncode == 0
    for name, is_setgid in (("file", False), ("dir", True), ("dir/sub", True)):
        found = (open_directory / name).stat()
        assert (found.st_gid, bool(found.st_mode & stat.S_ISGID)) == (4242, is_setgid)


def test_privileges_are_cleared(open_directory: Path) -> None:
    """Write, truncate and chown clear setuid and setgid. A non-member of the group cannot set setgid."""
    path = open_directory / "program"
    for change in ("echo x >>program", "truncate -s 1 program", "chown 65534 program"):
        path.write_bytes(b"content")
        os.chown(path, NOBODY, NOBODY)
        path.chmod(0o6777)
        assert stat.S_IMODE(path.stat().st_mode) == 0o6777
        assert _as_user(NOBODY, change, open_directory).returncode == 0
        assert stat.S_IMODE(path.stat().st_mode) == 0o777, change
    path.chmod(0o6777)
    os.chown(path, _OTHER_UID, 1)
    assert stat.S_IMODE(path.stat().st_mode) == 0o777
    os.chown(path, NOBODY, 4242)
    _as_user(NOBODY, "chmod 2755 program", open_directory)
    assert stat.S_IMODE(path.stat().st_mode) == 0o755, "a non-member cannot set setgid"


@pytest.mark.parametrize("groups", [(), (777,)], ids=["stranger", "member"])
@pytest.mark.parametrize("mode", [0o2666, 0o6666, 0o2677, 0o4777])
def test_setgid_is_kept_for_group_members_as_on_a_local_disk(
    mode: int, groups: tuple[int, ...], shared: Volume, open_directory: Path
) -> None:
    """A change by a non-member clears setgid even if the file is not executable by the group."""
    native = Path(tempfile.mkdtemp(dir=shared.root))
    native.chmod(0o777)
    changes = {
        "grown": "echo x >>grown",
        "cut": "truncate -s 1 cut",
        "emptied": ": >emptied",
        "given": "chgrp 4242 given",
    }
    for directory in (native, open_directory):
        for name in changes:
            path = directory / name
            path.write_bytes(b"" if name == "emptied" else b"content")
            os.chown(path, _OTHER_UID, 777)
            path.chmod(mode)
        assert _as_user(_OTHER_UID, "; ".join(changes.values()), directory, (*groups, 4242)).returncode == 0
    assert {name: oct((open_directory / name).stat().st_mode) for name in changes} == {
        name: oct((native / name).stat().st_mode) for name in changes
    }


def test_acls(open_directory: Path) -> None:
    """An ACL grants access to a named user, the mask limits it, and a default ACL is inherited."""
    path = open_directory / "file"
    path.write_bytes(b"text\n")
    path.chmod(0o600)
    assert _as_user(NOBODY, "cat file", open_directory).returncode
    run("setfacl", "-m", f"u:{NOBODY}:r", path)
    assert _as_user(NOBODY, "cat file", open_directory).stdout == "text\n"
    assert _as_user(NOBODY, "echo x >file", open_directory).returncode
    run("setfacl", "-m", "m::-", path)
    assert _as_user(NOBODY, "cat file", open_directory).returncode
    path.chmod(0o640)
    assert _as_user(NOBODY, "cat file", open_directory).stdout == "text\n", "chmod sets the mask"
    run("setfacl", "-b", path)
    assert not [name for name in os.listxattr(path) if "acl" in name]
    run("setfacl", "-d", "-m", f"u:{NOBODY}:rw,o::-", open_directory)
    run("sh", "-c", "umask 077; touch heir", cwd=open_directory)
    assert _as_user(NOBODY, "echo x >>heir", open_directory).returncode == 0
    assert _as_user(_OTHER_UID, "cat heir", open_directory).returncode


_CREATE_SCRIPT = (
    "touch file; mkdir dir; mkfifo pipe; cp /bin/true program; ln -s x link; touch dir/file; mkdir -p dir/a/b; true"
)


@pytest.mark.long
@pytest.mark.parametrize("umask", ["022", "077", "0722", "0"])
@pytest.mark.parametrize("uid", [0, NOBODY], ids=["root", "nobody"])
@pytest.mark.parametrize(
    "default",
    ["", "u::rwx,g::rwx,o::---", f"u::rwx,u:{NOBODY}:rwx,g::r-x,g:4242:rw-,m::rwx,o::--x"],
    ids=["none", "minimal", "named"],
)
def test_the_umask_applies_only_without_a_default_acl(
    default: str, uid: int, umask: str, shared: Volume, open_directory: Path
) -> None:
    """New files, directories and FIFOs get the same modes and ACLs as on a local file system."""
    native = Path(tempfile.mkdtemp(dir=shared.root))
    native.chmod(0o777)
    for directory in (native, open_directory):
        if default:
            run("setfacl", "-d", "-m", default, directory)
        assert _as_user(uid, f"umask {umask}; {_CREATE_SCRIPT}", directory).returncode == 0
    assert _permissions(open_directory) == _permissions(native)


def _permissions(directory: Path) -> dict[str, tuple[int, int, int, dict[str, bytes]]]:
    """Return the mode, owner, group and ACLs of everything below a directory."""
    found = {}
    for path in sorted(directory.rglob("*")):
        status = path.lstat()
        acls = {name: os.getxattr(path, name, follow_symlinks=False) for name in _acl_names(path)}
        found[str(path.relative_to(directory))] = (status.st_mode, status.st_uid, status.st_gid, acls)
    return found


def _acl_names(path: Path) -> list[str]:
    return [name for name in os.listxattr(path, follow_symlinks=False) if "posix_acl" in name]


def test_xattr_namespaces_sizes_and_flags(open_directory: Path) -> None:
    """The user, trusted and security namespaces are stored, and only root can use trusted."""
    path = open_directory / "file"
    path.touch(mode=0o666)
    path.chmod(0o666)
    for name in ("user.a", "trusted.b", "security.c"):
        os.setxattr(path, name, name.encode())
    assert sorted(os.listxattr(path)) == ["security.c", "trusted.b", "user.a"]
    assert "trusted" not in _as_user(NOBODY, "getfattr -m - file", open_directory).stdout
    assert _as_user(NOBODY, "setfattr -n trusted.x -v 1 file", open_directory).returncode
    assert _as_user(NOBODY, "setfattr -n user.x -v 1 file", open_directory).returncode == 0
    os.setxattr(path, "user.large", b"v" * 65_536)
    assert os.getxattr(path, "user.large") == b"v" * 65_536
    with pytest.raises(FileExistsError):
        os.setxattr(path, "user.a", b"", os.XATTR_CREATE)
    with pytest.raises(OSError, match="No data available"):
        os.setxattr(path, "user.none", b"", os.XATTR_REPLACE)
    os.removexattr(path, "user.a")
    with pytest.raises(OSError, match="No data available"):
        os.getxattr(path, "user.a")
    with pytest.raises(OSError, match="not supported"):
        os.setxattr(path, "other.a", b"")


def test_a_write_clears_file_capabilities(shared: Volume, open_directory: Path) -> None:
    path = open_directory / "program"
    path.write_bytes(b"content")
    run("/usr/sbin/setcap", "cap_net_raw+ep", path)
    assert "cap_net_raw" in run("/usr/sbin/getcap", path).stdout
    with path.open("ab") as file:
        file.write(b"more")
    assert not run("/usr/sbin/getcap", path).stdout


@pytest.mark.parametrize("program", ["резервнаякопия", "a\rGroups:\t1"])
def test_process_name_does_not_affect_group_lookup(program, open_directory):
    """The kernel truncates a process name to 15 bytes, here inside a UTF-8 character; the mount must survive it."""
    path = open_directory / "shared"
    path.touch()
    os.chown(path, _OTHER_UID, 777)
    path.chmod(0o2775)
    shutil.copy(shutil.which("chmod"), open_directory / program)
    done = _as_user(_OTHER_UID, f"'./{program}' 2664 shared", open_directory, (777,))
    assert done.returncode == 0, done.stderr
    assert stat.S_IMODE(path.stat().st_mode) == 0o2664
