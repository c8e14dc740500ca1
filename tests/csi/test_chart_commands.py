"""The chart's arguments, variables, secrets and probes, run by the image's entry point as local processes."""

import base64
import contextlib
import os
import re
import subprocess
import sys

import pytest
import yaml

from dwfs.csi import messages as m
from tests.csi.control_plane import CHART, IMAGES, helm
from tests.csi.harness import SHARED, call_twice
from tests.external.conftest import s3, url  # noqa: F401  fixtures
from tests.external.test_database import database, postgres  # noqa: F401  fixtures
from tests.gateway.harness import add_user
from tests.harness.ports import free_port
from tests.mount.volume import durably, environment, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.long, pytest.mark.real_exec]
ENTRY_POINT = (sys.executable, "-m", "dwd.container")


class Release(contextlib.ExitStack):
    """A rendered chart, with loopback addresses in place of its DNS names and directories in place of its volumes."""

    def __init__(self, directory, values, secrets):
        super().__init__()
        self.directory, self.secrets, self.rest_port, self.peer_port = directory, secrets, free_port(), free_port()
        rendered = helm(directory, "template", "dwfs", CHART, IMAGES, f"--set={values}").stdout
        self.pods = {}
        for item in filter(None, yaml.safe_load_all(rendered)):
            name = item["metadata"]["name"]
            if item["kind"] == "Secret":
                secrets[name] = {key: base64.b64decode(value).decode() for key, value in item["data"].items()}
            elif "template" in item.get("spec", {}):
                self.pods[name] = item["spec"]["template"]["spec"]

    def start(self, pod, name, **overrides):
        """Start a container, and return a function that waits for its readiness probe."""
        spec, root = self.pods[re.sub(r"-\d$", "", pod)], self.directory / pod
        (container,) = [item for item in spec["containers"] if item["name"] == name]
        self._project_secrets(spec, container, root)
        variables = {"DWFS_DATA": f"{root}/data", "DWFS_METRICS_LISTEN": f"127.0.0.1:{free_port()}"}
        for item in container["env"]:
            secret = item.get("valueFrom", {}).get("secretKeyRef")
            value = self.secrets[secret["name"]][secret["key"]] if secret else item.get("value", pod)
            variables[item["name"]] = self._localize(value, pod)
        variables = environment() | variables | {"DWFS_LISTEN": variables.get("DWFS_ADDRESS", "")} | overrides
        log = self.directory / f"{pod}-{name}.log"
        with log.open("wb") as output:
            command = [*ENTRY_POINT, *(self._localize(argument, pod) for argument in container["args"])]
            process = self.enter_context(subprocess.Popen(command, env=variables, stdout=output, stderr=output))
        self.callback(process.kill)

        def is_ready():
            assert process.poll() is None, log.read_text()
            probe = [*ENTRY_POINT, *container["readinessProbe"]["exec"]["command"][1:]]
            return subprocess.run(probe, env=variables, capture_output=True, check=False).returncode == 0

        return lambda: wait_until(is_ready, f"{name} of {pod} is ready", 120)

    def _project_secrets(self, spec, container, root):
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            volume, directory = volumes.get(mount["name"], {}), root / mount["mountPath"][1:]
            directory.mkdir(parents=True, exist_ok=True)
            sources = volume["projected"]["sources"] if "projected" in volume else [volume]
            for secret in (source["secret"] for source in sources if "secret" in source):
                for key, value in self.secrets[secret.get("name") or secret["secretName"]].items():
                    (directory / key).write_text(value)
                    (directory / key).chmod(0o400)

    def _localize(self, text, pod):
        for pattern, local in (
            (r"\$\(\w+\)", pod),
            (r"dwfs-server-(\d)\.dwfs-server\.default\.svc\.cluster\.local:7420", rf"127.0.0.1\1:{self.peer_port}"),
            (r"dwfs-gateway\.default\.svc\.cluster\.local:7480", f"localhost:{self.rest_port}"),
            (r"/(etc/dwfs|csi)/", rf"{self.directory}/{pod}\g<0>"),
            (r"/run/dwfs", str(self.directory)),
        ):
            text = re.sub(pattern, local, text)
        return text


@pytest.mark.parametrize("mode", ["cluster", "s3"])
def test_an_encrypted_release_serves_a_volume(mode, tmp_path, request):
    if os.geteuid() != 0:
        pytest.skip("needs root to mount for other users")
    values = f"server.mode={mode},server.keySecret=key,server.settings.scrub_days=7"
    secrets = {"key": {"key": os.urandom(32).hex()}}
    if mode == "s3":
        values += f",server.bucket={request.getfixturevalue('url')},server.environmentSecret=storage"
        secrets["storage"] = {"DWFS_METADATA": request.getfixturevalue("database")}
    with Release(tmp_path, values, secrets) as release:
        daemons = (release.start(f"dwfs-server-{number}", "daemon") for number in range(3))
        for wait in list(daemons) if mode == "cluster" else daemons:  # in parallel, or in order
            wait()
        rest, other = (f"127.0.0.1:{port}" for port in (release.rest_port, free_port()))
        release.start("dwfs-server-2", "gateway", DWFS_REST_LISTEN=rest, DWFS_S3_LISTEN=other)()
        for role, *user in (("controller", 0, "--gid", 7420, "--role", "admin"), ("node", 7420)):
            secrets[f"dwfs-csi-{role}"] = {
                "token": add_user(tmp_path / "dwfs-server-0/data", f"csi-{role}", *user).token
            }
        for role in ("controller", "node", "mounter"):
            release.start(f"dwfs-{role}", role)()

        controller, node, staging = tmp_path / "dwfs-controller/csi", tmp_path / "dwfs-node/csi", tmp_path / "staging"
        staging.mkdir()
        release.callback(run, "umount", "--lazy", staging, check=False)
        call_twice(
            controller,
            f"{m.CONTROLLER}/CreateVolume",
            m.CreateVolumeRequest("a", volume_capabilities=(SHARED,)),
            m.Empty,
        )
        call_twice(node, f"{m.NODE}/NodeStageVolume", m.StageRequest("a", str(staging), SHARED), m.Empty)
        assert staging.is_mount()
        durably(staging / "file")
        call_twice(node, f"{m.NODE}/NodeUnstageVolume", m.VolumePath("a", str(staging)), m.Empty)
        call_twice(controller, f"{m.CONTROLLER}/DeleteVolume", m.DeleteVolumeRequest("a"), m.Empty)
