"""The modes and ACLs of files that the gateway creates, compared with `cp` and `mkdir` on a mount."""

import os
import random
import stat

import pytest

from tests.gateway.harness import add_user, url_of
from tests.gateway.permissions import describe_tree, random_acl
from tests.gateway.s3_client import code_of, upload_in_parts
from tests.harness.sizes import LONG
from tests.mount.volume import run

pytestmark = [pytest.mark.mount, pytest.mark.slow]
TEAM = 3000
DIRECTORY_MODES = (0o755, 0o775, 0o2775, 0o2770, 0o2755, 0o1777, 0o3777)


@pytest.fixture(scope="module")
def members(site):
    return [add_user(site.volume.data, f"member-{uid}", uid, "--groups", TEAM) for uid in (2000, 2001)]


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def copy_in_parts(s3, bucket, key, source, **arguments):
    where = {"Bucket": bucket, "Key": key}
    where["UploadId"] = s3.create_multipart_upload(**where, **arguments)["UploadId"]
    etag = s3.upload_part_copy(**where, PartNumber=1, CopySource=f"{bucket}/{source}")["CopyPartResult"]["ETag"]
    s3.complete_multipart_upload(**where, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})


def prepare(directory, seed):
    """Make a directory of user 2000 with a file to copy, and files to replace."""
    generator = random.Random(seed)
    directory.mkdir()
    os.chown(directory, 2000, TEAM)
    directory.chmod(DIRECTORY_MODES[seed % len(DIRECTORY_MODES)])
    for name in ("source", *(f"old-{number}" for number in range(6))):
        (directory / name).write_bytes(b"x")
        os.chown(directory / name, 2000, generator.choice([2000, TEAM]))
        if generator.random() < 0.4:
            os.setxattr(directory / name, "system.posix_acl_access", random_acl(generator))
        (directory / name).chmod(0o600 | generator.getrandbits(7))
    if seed % 2:
        default = random_acl(generator)
        os.setxattr(directory, "system.posix_acl_default", default[:6] + b"\x07" + default[7:])  # the owner has rwx


@pytest.mark.parametrize("seed", range(140 if LONG else 4))
def test_every_interface_gives_the_permissions_that_cp_gives(site, home_dir, members, seed):
    for name in ("mount", "gateway"):
        prepare(home_dir / name, seed)
    s3, bucket, user = site.gateway.s3(members[0]), home_dir.name, members[0]

    def rest(method, key, query):
        assert site.gateway.request(user, method, url_of(f"{bucket}/{key}") + query).status < 300

    writes = [
        lambda key: s3.put_object(Bucket=bucket, Key=key),
        lambda key: upload_in_parts(s3, bucket, key, [b"x"]),
        lambda key: rest("PUT", key, "?parents"),
    ]
    copies = [
        lambda key: s3.copy_object(Bucket=bucket, Key=key, CopySource=f"{bucket}/gateway/source"),
        lambda key: copy_in_parts(s3, bucket, key, "gateway/source"),
        lambda key: rest("POST", "gateway/source", f"?op=copy&parents&to={bucket}/{key}"),
    ]
    umask = "002" if mode_of(home_dir / "mount") & 0o2020 == 0o2020 else "022"
    script = [f"umask {umask}", f"cd {home_dir}/mount", "mkdir marker made"]
    for number, create in enumerate(writes + copies):
        for name in (f"old-{number}", f"below-{number}/deeper/new" if (seed + number) % 3 else f"new-{number}"):
            create(f"gateway/{name}")
            script += [f"mkdir -p ./{os.path.dirname(name)}", f"cp source {name}" if create in copies else f":>{name}"]
    s3.put_object(Bucket=bucket, Key="gateway/marker/")
    rest("POST", "gateway/made", "?op=mkdir")
    run("sh", "-ec", "\n".join(script), user=2000, groups=(TEAM,), cwd="/")
    assert describe_tree(home_dir / "gateway") == describe_tree(home_dir / "mount")


def test_the_members_of_a_group_share_the_prefixes_of_its_bucket(site, home_dir, members):
    os.chown(home_dir, 0, TEAM)
    home_dir.chmod(0o2775)
    first, second = map(site.gateway.s3, members)
    first.put_object(Bucket=home_dir.name, Key="logs/first")
    second.put_object(Bucket=home_dir.name, Key="logs/second")
    (home_dir / "logs/first").chmod(0o600)
    assert code_of(second.put_object, Bucket=home_dir.name, Key="logs/first", IfNoneMatch="*") == "PreconditionFailed"
    second.delete_objects(Bucket=home_dir.name, Delete={"Objects": [{"Key": "logs/first"}, {"Key": "logs/second"}]})
    assert not os.listdir(home_dir)


@pytest.mark.parametrize(
    ("directory_mode", "default_acl", "file_mode"),
    [(0o1777, "", 0o600), (0o2775, "", 0o660), (0o2770, "u:5:r,g::r,o:r", 0o640), (0o777, "u:5:rw,o:rw", 0o660)],
)
def test_a_private_object_keeps_only_the_access_its_directory_grants(
    site, home_dir, members, directory_mode, default_acl, file_mode
):
    os.chown(home_dir, 0, TEAM)
    home_dir.chmod(directory_mode)
    if default_acl:
        run("setfacl", "-d", "-m", default_acl, home_dir)
    s3, bucket = site.gateway.s3(members[0]), home_dir.name
    s3.put_object(Bucket=bucket, Key="public", Body=b"x")
    s3.put_object(Bucket=bucket, Key="replaced", Body=b"x")
    s3.put_object(Bucket=bucket, Key="replaced", ACL="private")
    s3.put_object(Bucket=bucket, Key="put", ACL="private")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/public", ACL="private")
    upload_in_parts(s3, bucket, "parts", [b"x"], ACL="private")
    copy_in_parts(s3, bucket, "copied-parts", "public", ACL="private")
    assert {mode_of(home_dir / name) for name in ("replaced", "put", "copy", "parts", "copied-parts")} == {file_mode}
    s3.put_object(Bucket=bucket, Key="directory/", ACL="private")
    assert mode_of(home_dir / "directory") & 0o666 == file_mode
    assert code_of(site.gateway.s3(site.bob).get_object, Bucket=bucket, Key="put") == "AccessDenied"


def test_a_private_bucket_is_closed_to_others(site):
    site.volume.path.chmod(0o1777)
    site.gateway.s3(site.alice).create_bucket(Bucket="payroll", ACL="private")
    site.volume.path.chmod(0o755)
    assert code_of(site.gateway.s3(site.bob).list_objects_v2, Bucket="payroll") == "AccessDenied"


def test_an_explicit_mode_applies_to_a_replaced_file(site, home_dir):
    home_dir.chmod(0o777)
    url, owners = url_of(f"{home_dir.name}/file"), []
    for user, mode in ((site.alice, 0o644), (site.alice, 0o600), (site.root, 0o666), (site.bob, 0o600)):
        assert site.gateway.request(user, "PUT", f"{url}?mode={mode:o}", b"x").status < 300
        assert mode_of(home_dir / "file") == mode
        owners.append((home_dir / "file").stat().st_uid)
    assert owners == [1000, 1000, 1000, 1001]  # only the owner and root can change the mode of a file


def test_a_repeated_upload_gives_the_same_mode_under_a_default_acl(site, home_dir):
    run("setfacl", "-d", "-m", "u:1001:rw,o::-", home_dir)
    for status in (201, 204):
        assert (
            site.gateway.request(site.alice, "PUT", url_of(f"{home_dir.name}/file") + "?mode=644", b"x").status
            == status
        )
        assert mode_of(home_dir / "file") == 0o640
