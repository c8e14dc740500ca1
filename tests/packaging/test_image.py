"""The container image, built by buildah from a debootstrap root and run by podman without a network."""

import json
import shutil

import pytest

from tests.gateway.harness import self_signed
from tests.mount.volume import wait_until
from tests.packaging.roots import ROOT, on_host

pytestmark = [pytest.mark.long, pytest.mark.slow]
_LIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")  # podman's defaults exceed those of some hosts
_S3 = """
import botocore.session, sys
s3 = botocore.session.get_session().create_client(
    "s3", "us-east-1", verify="/tls/" + sys.argv[3], endpoint_url="https://127.0.0.1:7481",
    aws_access_key_id=sys.argv[1], aws_secret_access_key=sys.argv[2],
)
if not s3.list_buckets()["Buckets"]:
    s3.create_bucket(Bucket="bucket")
    s3.put_object(Bucket="bucket", Key="key", Body=b"x" * 1000000)
else:
    print(s3.get_object(Bucket="bucket", Key="key")["Body"].read().count(b"x"))
"""


@pytest.fixture(scope="module")
def podman(workspace, debian_root, artifacts):
    if not (shutil.which("buildah") and shutil.which("podman")):
        pytest.skip("needs buildah and podman; run scripts/setup --long-tests")
    config = workspace / "storage.conf"
    config.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{workspace}/images"\nrunroot = "{workspace}/run"\n')
    variables = {"CONTAINERS_STORAGE_CONF": str(config), "BUILDAH_ISOLATION": "chroot"}
    on_host(ROOT / "scripts/build_image", "--base", debian_root, "--wheels", artifacts / "wheels", **variables)

    def call(*arguments, check=True):
        return on_host("podman", "--runtime=runc", *arguments, check=check, **variables)  # crun refuses hybrid cgroups

    print(call("images").stdout)  # noqa: T201 - `pytest -s` shows the size
    yield call
    call("rm", "--all", "--force", "--volumes")


def _start(podman, name, options, command, probe):
    podman("run", "--detach", "--pull=never", "--network=none", *_LIMITS, "--name", name, *options, "dwfs", *command)
    wait_until(lambda: not podman("exec", name, *probe, check=False).returncode, f"{name} is ready", 90)


def _stop(podman, name):
    podman("stop", "--time=90", name)
    logs = podman("logs", name).stderr
    assert (podman("wait", name).stdout.strip(), "Traceback" in logs) == ("0", False), logs
    podman("rm", name)


def test_unprivileged_containers_keep_their_data_and_stop_cleanly(podman, tmp_path):
    certificate, key = self_signed(tmp_path)
    on_host("chown", "-R", "1000", tmp_path)
    options = ["--user=1000", "--cap-drop=all", "--volume=data:/var/lib/dwfs", f"--volume={tmp_path}:/tls:ro"]
    options += [f"--env=DWFS_TLS_CERT=/tls/{certificate.name}", f"--env=DWFS_TLS_KEY=/tls/{key.name}"]
    options += ["--env=DWFS_COMPRESSION=zstd", "--env=AWS_EC2_METADATA_DISABLED=true"]
    for name, expected in (("writer", ""), ("reader", "1000000\n")):
        for role in ("daemon", "gateway"):
            _start(podman, role, options, [role], ["dwfs-container", "probe", role, "ready"])
        user = json.loads(podman("exec", "daemon", "dwd", "user", "add", name, "--uid=1000", "--json").stdout)
        arguments = (user["access_key"], user["secret_key"], certificate.name)
        assert podman("exec", "gateway", "/opt/dwfs/bin/python", "-c", _S3, *arguments).stdout == expected
        podman("exec", "daemon", "dwd", "security", "audit", "--rule=installed-files")
        for role in ("gateway", "daemon"):
            _stop(podman, role)


@pytest.mark.parametrize("part", ["controller", "mounter"])
def test_the_csi_driver_answers_its_probe_and_stops_cleanly(podman, part):
    options = ["--env=CSI_ENDPOINT=unix:///run/csi.sock", "--env=DWFS_ENDPOINT=http://127.0.0.1:7480"]
    probe = ["dwfs", "csi", part, "--probe"] if part == "mounter" else ["dwfs-container", "probe", "csi", "ready"]
    _start(podman, part, [*options, f"--env=DWFS_TOKEN=dwfs_DW{'A' * 18}_{'0' * 64}"], ["csi", part], probe)
    _stop(podman, part)
