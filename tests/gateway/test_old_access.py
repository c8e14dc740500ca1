"""One history, read from its snapshot through every interface."""

import json
import os
import subprocess

import pytest

from tests.gateway.harness import url_of
from tests.gateway.permissions import reads
from tests.mount.volume import dwfs, run

pytestmark = [pytest.mark.mount, pytest.mark.slow]

READABLE = ["open/d/f", "removed/d/f", "renamed/d/f", "edited/d/f", "became-file/d/f", "acl/d/f", "linked/f"]
READABLE += ["rotated/d/f", "own/d/f"]
CLOSED_SINCE = ["closed/d/f", "saved/d/f", "recreated/d/f", "hidden/d/f", "both/d/f", "superseded/d/f"]
CLOSED_SINCE += ["moved/d/f", "moved-acl/d/f", "replaced/d/f"]
CLOSED_THEN = ["home/d/f", "opened/d/f"]
PATHS = READABLE + CLOSED_SINCE + CLOSED_THEN
BEFORE = "chmod 700 home opened acl; setfacl -m u:1001:x acl; ln -f closed/d/f linked/f"
AFTER = """
rm -r removed became-file recreated home/d/f opened/d/f; touch became-file; mkdir -m 700 recreated
mv renamed renamed2; mv both both2; mv home/d published; mv hidden closed/; chmod 700 closed; chmod 755 opened
chmod 600 saved/d/f both2/d/f; sed -i s/x/y/ saved/d/f both2/d/f edited/d/f
mv superseded superseded2; mkdir -m 700 superseded
chown 1001 own/d/f; setfacl -m u:1001:r moved-acl/d/f
for name in moved moved-acl replaced own; do mv $name/d/f home/$name; done
touch replaced/d/f; mv rotated/d/f rotated/d/f.1
"""


@pytest.fixture(scope="module")
def history(site):
    """The directory, and the links that were issued before it changed."""
    top = site.volume.path / "history"
    for path in PATHS:
        (top / path).parent.mkdir(parents=True)
        (top / path).write_text("x")
    subprocess.run(["sh", "-ec", BEFORE], cwd=top, check=True)
    site.volume.request("snapshot create", "s")
    links = {path: json.loads(rest(site, path, "link").body)["href"] for path in READABLE + CLOSED_SINCE}
    subprocess.run(["sh", "-ec", AFTER], cwd=top, check=True)
    yield top, links
    site.volume.request("snapshot rm", "s", "--yes")


@pytest.fixture
def mount(site, history, tmp_path):
    (path := tmp_path / "mnt").mkdir()

    def with_options(options):
        dwfs("mount", "--data", site.volume.data, "-o", options, path)
        return path

    yield with_options
    dwfs("umount", path)


def rest(site, path, operation):
    return site.gateway.request(site.bob, "GET", url_of(f"history/{path}") + f"?op={operation}&snapshot=s")


def test_rest_and_links_follow_the_rule(site, history):
    expected = {path: 200 if path in READABLE else 403 for path in PATHS}
    assert {path: rest(site, path, "read").status for path in PATHS} == expected
    assert all(site.gateway.request(None, "GET", href).status == expected[path] for path, href in history[1].items())
    assert "no space was granted" not in site.gateway.log.read_text()


def test_the_rule_holds_wherever_a_snapshot_is_entered(history):
    top = history[0]
    assert [path for path in PATHS if reads(top, f".snapshots/s/{path}")] == READABLE
    entrances = ["renamed2/d", "acl/d", "published", "opened/d", "saved/d", "both2/d", "superseded2/d"]
    assert [path for path in entrances if reads(top, f"{path}/.snapshots/s/f")] == entrances[:2]


def test_a_snapshot_mount_follows_the_rule_for_names_that_root_has_cached(history, mount, tmp_path):
    old = mount(f"snapshot=s,subdir=history,cache_dir={tmp_path}/cache,cache_size=8M")
    assert json.loads(dwfs("warmup", "--json", old).stdout)["cached_bytes"] == len(PATHS) - 1
    run("grep", "-r", "x", old)
    assert [path for path in PATHS if path != "closed/d/f" and reads(old, path)] == READABLE  # it has an open link
    assert reads(old, "saved/d/f", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    for mode in (0o700, 0o755):
        (history[0] / "open").chmod(mode)
        assert reads(old, "open/d/f") == (mode == 0o755)


@pytest.mark.parametrize(
    ("options", "path", "is_readable"),
    [
        ("subdir=history/published", ".snapshots/s/f", False),
        pytest.param("subdir=history/renamed2/d", ".snapshots/s/f", True, marks=pytest.mark.long),
        pytest.param("subdir=history/home/d,snapshot=s", "f", False, marks=pytest.mark.long),
    ],
)
def test_the_path_above_a_subdirectory_mount_counts(mount, options, path, is_readable):
    assert reads(mount(options), path) == is_readable


def test_the_snapshot_directory_can_have_another_name(mount):
    top = mount("subdir=history/open,snapdir=.history")
    assert (os.listdir(top), (top / ".snapshots").exists(), reads(top, ".history/s/d/f")) == (["d"], False, True)


def test_warmup_of_a_snapshot_directory_names_the_mount_that_works(history):
    assert "-o snapshot=NAME" in dwfs("warmup", history[0] / ".snapshots/s", check=False).stderr
