"""A path argument means the file that the user sees, on every kind of mount."""

import argparse
import os
from contextlib import contextmanager

import pytest

from dwd.cli import mount_places
from dwd.cli.backup_source import check_directory
from dwd.cli.path_arguments import resolved_request
from dwd.model.errors import Refusal
from dwd.wire.admin.command import PathKind
from dwd.wire.admin.parameters import RESOLVED_VARIABLE, parameters
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwfs.cli.diagnostics_client import located, query_mount
from tests.harness.versions import Installation, create_baseline_volume
from tests.mount.volume import durably, dwd, dwfs, run, umount

pytestmark = pytest.mark.mount

ARGUMENTS = [
    (command.name, parameter.name)
    for command in COMMANDS_BY_NAME.values()
    for parameter in parameters(command.request)
    if parameter.path in {PathKind.VOLUME, PathKind.VOLUME_TEXT} or parameter.name == "path"
]
HISTORICAL = ("audit ls", "backup restore", "snapshot diff", "snapshot restore", "trash ls", "trash restore")


def request_for(data, typed, name="trash empty", field="path"):
    """Resolve one argument. Any other required text is `monday`, which names the snapshot."""
    command, fields = COMMANDS_BY_NAME[name], {}
    for parameter in parameters(command.request):
        if parameter.required:
            value = "/" if parameter.path else (*parameter.choices, "monday" if parameter.kind is str else 1)[0]
            fields[f"field_{parameter.name}"] = [value] if parameter.many else value
    return resolved_request(command, argparse.Namespace(**fields | {f"field_{field}": str(typed)}), data)


def assert_all_resolve(volume, typed, expected):
    found = {argument: getattr(request_for(volume.data, typed, *argument), argument[1]) for argument in ARGUMENTS}
    assert found == dict.fromkeys(ARGUMENTS, expected)


def assert_all_refuse(volume, typed, cause, arguments=ARGUMENTS):
    for argument in arguments:
        with pytest.raises(Refusal, match=cause):
            request_for(volume.data, typed, *argument)


@contextmanager
def bound(source, target):
    (target.mkdir if source.is_dir() else target.touch)()
    run("mount", "--bind", source, target)
    try:
        yield target
    finally:
        run("umount", target)


@contextmanager
def renamed(old, new):
    old.rename(new)
    try:
        yield
    finally:
        new.rename(old)


@pytest.fixture(scope="module")
def site(shared):
    """A volume with /teams/red mounted at `red`, and its version in the snapshot `monday` at `past`."""
    for team in ("red", "blue"):
        (shared.path / "teams" / team / "work").mkdir(parents=True)
        durably(shared.path / "teams" / team / "work/f", team.encode())
    shared.request("trash set", "--days", "1")
    shared.request("snapshot create", "monday")
    shared.mount("-o", "subdir=/teams/red,fsname=team", at="red")
    shared.mount("-o", "subdir=/teams/red,snapshot=monday", at="past")
    return shared


@pytest.fixture(params=["with-attribute", "without-attribute"])
def any_release(request, monkeypatch):
    """Also run the test as with mounts of an earlier release, which do not report their origin."""
    if request.param == "without-attribute":
        monkeypatch.setattr(mount_places, "read_origin", lambda _: None)


def test_emptying_the_trash_of_a_subdirectory_mount_keeps_the_rest(site):
    for path in (site.root / "red/scratch", site.path / "teams/blue/thesis"):
        durably(path)
        path.unlink()
    done = dwd("trash", "empty", site.root / "red", "--yes", "--data", site.data)
    assert "path in the volume: /teams/red\n" in done.stderr
    assert [entry["path"] for entry in site.request("trash ls")["entries"]] == ["/teams/blue/thesis"]


@pytest.mark.usefixtures("any_release")
def test_every_argument_is_resolved_on_every_mount(site, tmp_path):
    red = site.root / "red"
    assert_all_resolve(site, site.path / "teams", "/teams")
    assert_all_resolve(site, red, "/teams/red")
    assert_all_resolve(site, f"volume:{red}", str(red))
    with bound(red / "work", tmp_path / "directory") as directory, bound(red / "work/f", tmp_path / "file") as file:
        assert_all_resolve(site, directory / "removed/x", "/teams/red/work/removed/x")
        assert_all_resolve(site, file, "/teams/red/work/f")
    assert_all_refuse(site, red / "..", "out of the mount")


@pytest.mark.usefixtures("any_release")
def test_a_path_in_a_snapshot_never_selects_the_current_file(site):
    historical = {(name, "path") for name in HISTORICAL}
    for typed in (site.root / "past/work/f", site.root / "red/work/.snapshots/monday/f"):
        assert {request_for(site.data, typed, *argument).path for argument in historical} == {"/teams/red/work/f"}
        assert_all_refuse(site, typed, "/teams/red/work/f in snapshot 'monday'", set(ARGUMENTS) - historical)
    assert_all_refuse(site, site.root / "red/.snapshots", "lists the snapshots")
    with pytest.raises(Refusal, match="not in 'monday'"):
        request_for(site.data, site.root / "red/.snapshots/sunday/work", "snapshot restore")


def test_a_bind_mount_from_a_snapshot_is_resolved(site, tmp_path):
    with bound(site.path / "teams/.snapshots/monday/red/work", tmp_path / "old") as old:
        assert request_for(site.data, old / "f", "snapshot restore").path == "/teams/red/work/f"


@pytest.mark.usefixtures("any_release")
def test_a_mounted_directory_is_found_after_another_has_taken_its_name(site):
    teams = site.path / "teams"
    with renamed(teams / "red", teams / "pink"), renamed(teams / "blue", teams / "red"):
        assert request_for(site.data, site.root / "red").path == "/teams/pink"
        for mount in ("red", "past"):
            request = request_for(site.data, site.root / mount / "work", "snapshot restore")
            assert (request.path, request.to) == ("/teams/red/work", "/teams/pink/work")


def test_the_path_of_a_scheduled_job_is_not_resolved_twice(site, monkeypatch):
    monkeypatch.setenv(RESOLVED_VARIABLE, "1")
    assert request_for(site.data, site.root / "red").path == str(site.root / "red")
    assert RESOLVED_VARIABLE not in os.environ


def test_other_commands_recognize_a_subdirectory_mount(site):
    red = site.root / "red"
    assert query_mount(*located(str(red / "work/f"))).number == (red / "work/f").stat().st_ino
    assert "is a mount point" in dwfs("import", red, check=False).stderr
    with pytest.raises(Refusal, match="on the volume itself"):
        check_directory(site.data, str(red / "backups"))


def test_a_mount_of_another_volume_is_refused(site, volume, monkeypatch):
    assert_all_refuse(site, volume.path / "teams", "another volume")
    monkeypatch.setattr(mount_places, "read_origin", lambda _: None)
    assert_all_refuse(site, volume.path / "teams", "another volume")


@pytest.mark.long
def test_a_mount_of_a_removed_directory_is_refused(volume):
    (volume.path / "gone").mkdir()
    mounted = volume.mount("-o", "subdir=/gone", at="gone")
    (volume.path / "gone").rmdir()
    (volume.path / "gone").mkdir()
    with pytest.raises(Refusal, match="has been removed"):
        request_for(volume.data, mounted)


@pytest.mark.long
def test_a_mount_of_the_last_release_is_resolved(volumes, tmp_path):
    volume, release = volumes(), Installation.of_release(tmp_path / "release", "0.3.0")
    create_baseline_volume(volume.data, 7)
    (volume.mount() / "team").mkdir()
    (point := volume.root / "old").mkdir()
    done = release.run("-m", "dwfs", "mount", "--data", volume.data, "-o", "subdir=/team", point)
    assert done.returncode == 0, done.stderr
    try:
        assert request_for(volume.data, point / "f").path == "/team/f"
    finally:
        umount(point)
