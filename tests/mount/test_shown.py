"""Names that are terminal escapes, line ends, markup, formulas or look-alikes do no harm in any output of ours.

Whatever prints a name is run here: tables and JSON of both commands, their errors, and the logs of both programs. HTML
and CSV we do not write: markup and formulas only have to come out as the text that they are.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from dwd.cli import main
from dwd.model.escaping import shown_name
from dwd.monitoring.io.diagnostics import mount_facts
from dwfs.mounts import find_mount
from tests.mount.volume import Mount, Volume, dwfs, run

pytestmark = pytest.mark.mount

_NASTY: Final = b"\x1b]0;x\x07\x1b[2J[red]\n<b>=1+1p\xd0\xb0y\xe2\x80\xae\xc2\x85\xff"
_FOLDER: Final = "\x1b[2J\n<b>\u202e"  # of the mount, the data and the bricks
_SEEN: Final = shown_name(_NASTY)
_PROGRAM: Final = b"\x1b[31m\xe2\x80\xae\n\xff"  # a program calls itself so; 15 bytes at most


@pytest.fixture(scope="module")
def nasty() -> Iterator[Volume]:
    """A volume whose data folder, mount point, brick and files all have such names."""
    root = Path(tempfile.mkdtemp(prefix="dwfs-")) / _FOLDER
    root.mkdir()
    root.parent.chmod(0o755)
    volume = Volume(root, root / "data")
    mountpoint = volume.mount(at=f"m{_FOLDER}")
    file = os.fsencode(mountpoint) + b"/" + _NASTY
    with open(file, "wb") as opened:
        opened.write(b"x" * 200_000)
        os.fsync(opened.fileno())
    os.mkdir(file + b"d")
    yield volume
    problems = volume.end()
    assert not problems
    shutil.rmtree(root.parent)


def _harmless(text: str) -> str:
    bad = sorted({repr(char) for char in text if not (char.isprintable() or char == "\n")})
    assert not bad, f"{bad} in {text!r}"
    assert "\n<b>" not in text, "a name has begun a line of its own"
    assert "p\u0430y" not in text, "a name passes for another"
    return text


def _commands(volume: Volume) -> dict[str, list[object]]:
    """Whatever prints a name, and some that fail with one; by what it is called in the test's name."""
    file = os.fsencode(volume.path) + b"/" + _NASTY
    data, there, absent = ["--data", volume.data], os.fsdecode(file), os.fsdecode(file + b"!")
    elsewhere = volume.root / "none"
    return {
        "status": ["status", *data],
        "brick ls": ["brick", "ls", *data],
        "volume show": ["volume", "show", *data],
        "statistics": ["statistics", *data],
        "config show": ["config", "check", *data],
        "fsck": ["fsck", *data],
        "heal status": ["heal", "status", *data],
        "node ls": ["node", "ls", *data],
        "where": ["where", there, *data],
        "where it is not": ["where", absent, *data],
        "where on no mount": ["where", os.fsdecode(_NASTY), *data],
        "protect": ["protect", there, "Replica2", "--dry-run", *data],
        "protect nonsense": ["protect", there, os.fsdecode(_NASTY), *data],
        "protect a directory": ["protect", there + "d", "--status", *data],
        "read-level": ["read-level", there, *data],
        "read-level nonsense": ["read-level", there, os.fsdecode(_NASTY), *data],
        "what-if lose": ["what-if", "lose", "1", "2", "3", *data],
        "what-if lose nonsense": ["what-if", "lose", os.fsdecode(_NASTY), *data],
        "brick add": ["brick", "add", f"{volume.root}/b", "--dry-run", *data],
        "brick add no text": ["brick", "add", f"{volume.root}/{os.fsdecode(_NASTY)}", *data],
        "brick add not empty": ["brick", "add", volume.root, *data],
        "health": ["health", *data],
        "health detail": ["health", "detail", *data],
        "health mute": ["health", "mute", os.fsdecode(_NASTY), "--for", "1h", *data],
        "health mute for": ["health", "mute", "DWFS_BRICK_MISSING", "--for", os.fsdecode(_NASTY), *data],
        "health unmute": ["health", "unmute", os.fsdecode(_NASTY), *data],
        "geo ls": ["geo", "ls", *data],
        "geo mode": ["geo", "mode", there + "d", *data],
        "geo mode nonsense": ["geo", "mode", there + "d", os.fsdecode(_NASTY), *data],
        "geo level": ["geo", "level", absent, *data],
        "geo writes": ["geo", "writes", there, "forward", *data],
        "geo failover": ["geo", "failover", there + "d", "on", *data],
        "conflict ls": ["conflict", "ls", "--after", os.fsdecode(_NASTY), *data],
        "conflict show": ["conflict", "show", os.fsdecode(_NASTY), *data],
        "conflict diff": ["conflict", "diff", os.fsdecode(_NASTY), *data],
        "conflict resolve": ["conflict", "resolve", os.fsdecode(_NASTY), "--take", there, "--yes", *data],
        "node drain": ["node", "drain", os.fsdecode(_NASTY), *data],
        "no daemon": ["status", "--data", elsewhere],
        "token": ["token", "create", "--listen", os.fsdecode(_NASTY), *data],
        "init": ["init", "--name", os.fsdecode(_NASTY), "--listen", "127.0.0.1:1", "--data", elsewhere],
        "join": ["join", "--name", "a", "--listen", "127.0.0.1:1", "--token", os.fsdecode(_NASTY), "--data", elsewhere],
        "no verb": [os.fsdecode(_NASTY)],
        "serve": ["serve", "--protection", os.fsdecode(_NASTY), "--data", elsewhere],
    }


_NAMES: Final = sorted(_commands(Volume(Path("/"), Path("/"), mounts=[Mount(Path("/"), 0)])))
_SHOWING: Final = {"where", "protect", "read-level", "what-if lose"}


@pytest.mark.parametrize("as_json", [False, True], ids=["table", "json"])
@pytest.mark.parametrize("name", _NAMES)
def test_what_is_printed_is_printable(
    name: str, as_json: bool, nasty: Volume, capfd: pytest.CaptureFixture[str]
) -> None:
    """One control character, raw byte or mark that turns the line around, and a name could forge what is read."""
    words = _commands(nasty)[name]
    code = main.main([*map(str, words), *(["--json"] if as_json else [])])  # in this process: to start one takes longer
    out, err = capfd.readouterr()
    text = _harmless(out + err)
    assert "Traceback" not in text
    if as_json:
        json.loads(out)
    if name in _SHOWING:
        assert code == 0, text
        assert _SEEN in (json.dumps(json.loads(out), ensure_ascii=False).replace("\\\\", "\\") if as_json else text)


def test_who_is_slow(nasty: Volume) -> None:
    """A program may call itself anything: `dwfs top` and `dwfs why-slow` name those that use a mount."""
    point = nasty.mounts[0].path
    script = 'printf %s "$0" >/proc/$$/comm; while echo x >"$1"; do sleep 0.01; done'
    writing = subprocess.Popen(["sh", "-c", script, _PROGRAM, point / "file"])
    try:
        for words in (["top", point], ["why-slow", point], ["why-slow", point / os.fsdecode(_NASTY)]):
            for extra in ([], ["--json"]):
                done = dwfs(*words, *extra, check=False)
                assert done.returncode in {0, 1}, done.stderr
                text = _harmless(done.stdout + done.stderr)
                assert f"({writing.pid})" in text or f'"pid":{writing.pid}' in text or words[0] != "top"
    finally:
        writing.kill()
        writing.wait()


def test_mounting_such_a_folder(nasty: Volume) -> None:
    """What dwfs says of mount points, options and folders."""
    point = nasty.mounts[0].path
    for words in (
        ["mount", "--data", nasty.data, point],
        ["mount", "--data", nasty.data, "-o", os.fsdecode(_NASTY), nasty.root],
        ["mount", "--data", nasty.data, nasty.root / "absent"],
        ["umount", nasty.root / "absent"],
        ["umount", os.fsdecode(_NASTY)],
        [os.fsdecode(_NASTY)],
    ):
        for extra in ([], ["--json"]):
            done = dwfs(*words, *extra, check=False)
            assert done.returncode
            assert "Traceback" not in _harmless(done.stdout + done.stderr)


def test_the_logs_are_lines(nasty: Volume) -> None:
    """Each begins with its time, so that no name can make one up."""
    for path, text in nasty.logs().items():
        assert path.name in {"dwd.log", "dwfs.log"}
        for line in text.splitlines():
            assert line.isprintable(), f"{path.name}: {line!r}"
            assert re.match(r"\d{4}-\d\d-\d\d \d\d:", line), f"{path.name}: {line!r}"


@pytest.mark.parametrize("name", ["a\rb", "a\u2028b", "a\x1cb\xa0 - c", "a\\012\udcff"])
def test_a_mount_of_somebody_else_with_any_name(name: str, tmp_path: Path) -> None:
    """Each user may add lines to the kernel's table, and the kernel escapes less than Python takes for a line's end."""
    if os.getuid():
        pytest.skip("only root mounts a tmpfs")
    place = tmp_path / name
    place.mkdir()
    run("mount", "-t", "tmpfs", name, place)
    try:
        found = find_mount(place)
        assert found is not None
        assert (found.type, found.source) == ("tmpfs", name)
        assert mount_facts([tmp_path])["below"]
    finally:
        run("umount", place)
