"""The CSI driver on an encrypted cluster that the image's entry point has formed, with the trash and partitions."""

import contextlib
import os
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from dwd.model.units import MIB
from dwfs.csi import messages as m
from tests.containers.container import SECRET, Container
from tests.csi.chart_release import Release
from tests.csi.conftest import driver_on
from tests.csi.harness import client_of, users_of
from tests.harness.ports import free_port
from tests.mount.volume import durably, run, run_admin_command, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.long, pytest.mark.real_exec]
VOLUMES = "/kubernetes/volumes"
CONTENT = os.urandom(MIB)


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    root = tmp_path_factory.mktemp("csi")
    (root / "key").touch(0o400)
    (root / "key").write_text(os.urandom(32).hex())
    (root / "secret").symlink_to("key")  # as the kubelet projects it
    peers = [f"127.0.75.{number}:{free_port()}" for number in (1, 2, 3)]
    shared = {"PEERS": ",".join(peers), "CLUSTER_SECRET": SECRET, "KEY_FILE": root / "secret"}
    with contextlib.ExitStack() as stack:
        nodes = []
        for name, peer in zip("abc", peers, strict=True):
            node = Container(root / name, "daemon", {"NODE_NAME": name, "ADDRESS": peer, "LISTEN": peer, **shared})
            stack.callback(node.stop)
            node.address, node.request = peer, partial(run_admin_command, node.data)
            nodes.append(node)
        for node in nodes:
            node.wait_until_ready()
        wait_until(lambda: "learner" not in str(nodes[0].request("node ls", check=False)), "all vote")
        started = stack.enter_context(driver_on(SimpleNamespace(root=root, machines=nodes[::-1])))
        started.create("unpartitioned")
        started.admin("trash set", "--days=1")
        started.admin("partition enable", VOLUMES, "--yes")
        yield started


def test_a_volume_keeps_its_quota_and_scope_in_another_group(driver, host):
    volume, other = driver.create("split", 4 * MIB), driver.create("other")
    with host.staged(volume), host.pod(volume) as path, host.staged(other), host.pod(other) as elsewhere:
        (elsewhere / "private").touch()
        with (path / "file").open("wb", buffering=0) as file:
            driver.admin("partition split", f"{VOLUMES}/{volume}")
            file.write(CONTENT)
        assert (os.listdir(path), os.listdir(elsewhere)) == (["file"], ["private"])
        with pytest.raises(OSError, match="quota"):
            (path / "large").write_bytes(6 * CONTENT)
        driver.call("ControllerExpandVolume", m.ExpandRequest(volume, m.CapacityRange(16 * MIB)))
        wait_until(lambda: host.statistics(volume, path).usage[0].total == 16 * MIB, "the mount has the new size")
        (path / "large").write_bytes(6 * CONTENT)
        wait_until(lambda: host.statistics(volume, path).usage[0].used == 7 * MIB, "the usage is reported")
        run("setpriv", "--reuid=1234", "--regid=1234", "--clear-groups", "touch", "unprivileged", cwd=path)
    assert driver.create(volume, 16 * MIB) == volume


@pytest.mark.parametrize("volume", ["unpartitioned", "other", "split"])
def test_a_pod_recovers_its_files_from_snapshots_and_the_trash(driver, host, volume):
    driver.create(volume, MIB)
    with host.staged(volume), host.pod(volume) as path, host.pod(volume, readonly=True) as reader:
        (path / "kept").write_bytes(CONTENT)
        driver.admin("snapshot create", volume)
        names = sorted(os.listdir(path))
        with pytest.raises(OSError, match="Read-only"):
            (reader / "kept").unlink()
        (path / "kept").unlink()
        assert sorted(os.listdir(reader / ".snapshots" / volume)) == names
        assert (reader / ".snapshots" / volume / "kept").read_bytes() == CONTENT
        driver.admin("trash restore", f"{VOLUMES}/{volume}/kept")
        assert (reader / "kept").read_bytes() == CONTENT


def test_mounts_survive_the_leader_and_their_first_token(driver, host):
    driver.controller.stop()
    driver.start_controller("--token-lifetime=24s")
    volume, leader, tokens = driver.create("renewed"), driver.cluster.machines[-1], set()
    driver.admin("partition split", f"{VOLUMES}/{volume}")
    with host.staged(volume), host.pod(volume) as path:
        (path / "before").write_bytes(CONTENT)
        assert driver.admin("node ls")["leader"] == 1
        leader.process.kill()

        def has_had_four_tokens():
            durably(path / "file")
            tokens.add((host.directory / "state/renewed.token").read_text())
            return len(tokens) == 4

        wait_until(has_had_four_tokens, "the first token has expired", 90)
    with host.staged(volume), host.pod(volume) as path:
        assert (path / "before").read_bytes() == CONTENT
    leader.process.wait()
    leader.start()
    leader.wait_until_ready()
    driver.controller.stop()
    driver.start_controller()


def test_the_chart_stops_a_server_only_when_the_others_have_all_data(driver, host, tmp_path):
    (_, second, first), volume = driver.cluster.machines, driver.create("rolled", 256 * MIB)
    hook = Release(tmp_path, "server.mode=cluster", {}).pods["dwfs-server"]["containers"][0]["lifecycle"]["preStop"]
    command = [word.replace("sleep 20", "true") for word in hook["exec"]["command"]]
    variables = second.environment | {"PATH": f"{os.path.dirname(sys.executable)}:{os.defpath}"}
    first.stop()
    with subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL) as waiting:
        try:
            with host.staged(volume), host.pod(volume) as path:
                (path / "file").write_bytes(128 * CONTENT)
            assert waiting.poll() is None
        finally:
            first.start()
        assert waiting.wait(180) == 0
    second.stop()
    with host.staged(volume), host.pod(volume) as path:
        assert (path / "file").read_bytes().count(CONTENT) == 128
    second.start()
    second.wait_until_ready()


@pytest.mark.parametrize("volume", ["unpartitioned", "other", "split"])
def test_a_new_volume_shows_nothing_of_a_deleted_one(driver, host, volume):
    driver.call("DeleteVolume", m.DeleteVolumeRequest(volume))
    assert not users_of(driver, volume)
    with client_of(driver, "controller") as client:
        assert not client.exists(f"{VOLUMES}/{volume}")
    with host.staged(driver.create(volume)), host.pod(volume) as path:
        assert not os.listdir(path)
        assert not os.path.exists(path / ".snapshots" / volume / "kept")
