"""Client-only mounts: enrollment, what their certificates open, revocation, and failover between nodes."""

import contextlib
import errno
import fcntl
import json
import os
import shutil
import signal
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dwd.codec.frame import encode_header
from dwd.model.cluster import parse_address
from dwd.model.errors import BadRequest, NotTrusted
from dwd.model.ids import NodeId, VolumeId
from dwd.model.units import MIB, NS_PER_S
from dwd.system.net import tls_connection
from dwd.system.pki import certificates
from dwd.wire.peer_messages import PEER_PROTOCOL_MOST, PeerFailed, PeerHello, Purpose, decode_peer_reply, encode_peer
from dwd.wire.remote_mount import REMOTE_PROTOCOL, Attach, Attached, Enroll, Enrolled
from dwfs.client.remote import RemoteDialer
from dwfs.config import RemoteOptions
from dwfs.mounts import log_directory
from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, Machine, timed
from tests.cluster.networks import Networks, can_make_networks
from tests.cluster.own_clock import set_clock
from tests.cluster.remote_mounts import Mount, Remote, add_user, mount, uploaded_bytes
from tests.harness.ports import free_port
from tests.harness.sizes import LONG
from tests.harness.time_limits import time_limit
from tests.mount.volume import durably, dwfs, environment, run, umount, wait_until
from tests.regions.wires import Wire
from tests.sharing.workers import reload_worker

__all__ = ["mount"]

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(shared_clusters: Callable[[], Cluster]) -> Machine:
    """A one-node volume with a listen address."""
    cluster = shared_clusters()
    cluster.own_clocks = True
    cluster.begin(1, "--protection", "Replica2")
    return cluster.machines[0]


def refusal(tmp_path: Path, *arguments: object) -> dict[str, Any]:
    done = dwfs("mount", "--json", *arguments, tmp_path, check=False)
    assert done.returncode
    shutil.rmtree(log_directory(tmp_path), ignore_errors=True)
    error: dict[str, Any] = json.loads(done.stdout)["error"]
    return error


def works(remote: Remote) -> bool:
    try:
        durably(remote.path / "probe")
    except OSError:
        return False
    return True


def test_a_remote_mount_shares_the_volume(node: Machine, mount: Mount) -> None:
    token = add_user(node, "plain")["token"]
    remote = mount(f"127.0.0.1:{free_port()},{node.address}", "--token", token)
    (row,) = node.request("status")["mounts"]
    assert (row["label"], row["pid"], row["exclusive"]) == (f"{socket.gethostname()}:{remote.path}", 0, False)
    local, content = node.mount(), os.urandom(20 * MIB)
    (remote.path / "there").write_bytes(content)
    assert (local / "there").read_bytes() == content
    (local / "back").write_bytes(content[::-1])
    assert (remote.path / "back").read_bytes() == content[::-1]
    node.unmount()

    assert json.loads(dwfs("top", "--json", remote.path).stdout)["mounts"]
    assert dwfs("why-slow", remote.path, check=False).returncode in {0, 1}
    values = {row["metric"]: row["value"] for row in node.request("metrics show")["series"]}
    assert values["dwfs_remote_mounts"] == 1
    assert values["dwfs_users"] >= 1
    wait_until(lambda: uploaded_bytes(node) >= len(content), "the node has counted the uploads")
    assert token not in remote.log + node.log + Path(f"/proc/{remote.pid}/cmdline").read_text()
    dwfs("umount", remote.path)
    assert not node.request("status")["mounts"]


def test_refusals_name_their_cause(node: Machine, tmp_path: Path) -> None:
    token, server = add_user(node, "operator", "operator")["token"], ("--server", node.address)
    for arguments, code, cause in (
        ((*server, "--token", token), "not-permitted", "--role mount"),
        ((*server, "--token", token[:-64] + "0" * 64), "unauthenticated", "token is wrong"),
        ((*server, "--token", "dwfs_DW" + "A" * 18 + token[-65:]), "unauthenticated", "unknown"),
        ((*server, "--token", "secret"), "bad-config", "malformed"),
        ((*server, "-o", f"token={token}"), "bad-config", "token_file"),
        (server, "usage", "--token"),
        ((*server, "--token", token, "--data", tmp_path), "usage", "--data"),
        (("--token", token), "usage", "--server"),
        (("--server", f"127.0.0.1:{free_port()}", "--token", token), "unreachable", "--listen"),
    ):
        error = refusal(tmp_path, *arguments)
        assert (error["code"], cause in error["message"], token in error["message"]) == (code, True, False), error
    assert "rejected a remote mount from 127.0.0.1: not-permitted" in node.log


def test_an_intermediary_does_not_get_the_token(node: Machine, tmp_path: Path) -> None:
    """It passes the challenge to the real node, whose proof does not match the intermediary's certificate."""
    token, seen = add_user(node, "intercepted")["token"], bytearray()
    own = certificates.make_authority(VolumeId(bytes(16)), time.time_ns())
    (tmp_path / "own.pem").write_bytes(own.certificate + own.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "own.pem")

    def relay(listener: socket.socket) -> None:
        with (
            context.wrap_socket(listener.accept()[0], server_side=True) as client,
            tls_connection.enrolling_context().wrap_socket(socket.create_connection((node.host, node.port))) as real,
            contextlib.suppress(OSError),
        ):
            while data := client.recv(65536):
                seen.extend(data)
                real.sendall(data)
                client.sendall(real.recv(65536))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=relay, args=(listener,), daemon=True)
        thread.start()
        error = refusal(tmp_path, "--server", f"127.0.0.1:{listener.getsockname()[1]}", "--token", token)
        thread.join(10)
    assert "could not prove" in error["message"]
    assert seen
    assert token[-64:].encode() not in seen


async def test_a_mount_certificate_opens_only_the_mount_protocol(node: Machine) -> None:
    address, token = parse_address(node.address), add_user(node, "curious", "admin")["token"]
    context = await RemoteDialer(RemoteOptions((address,), token))._enroll(address)
    volume = VolumeId(bytes.fromhex(node.request("status")["volume"]))
    for purpose in Purpose:
        for claimed in (0, 1):
            with await tls_connection.connect(address, context) as secured:
                secured.settimeout(10)
                body = encode_peer(PeerHello(1, PEER_PROTOCOL_MOST, volume, NodeId(claimed), purpose))
                secured.sendall(encode_header(0, len(body), 0) + body)
                reply = decode_peer_reply(secured.recv(4096)[len(encode_header(0, 0, 0)) :])
            assert reply == PeerFailed("not-trusted", 0, "a mount certificate may be used only to mount")

    anonymous = tls_connection.enrolling_context()
    with await tls_connection.connect(address, anonymous) as secured, pytest.raises(NotTrusted):
        await tls_connection.ask(secured, Attach(REMOTE_PROTOCOL), Attached)
    with await tls_connection.connect(address, anonymous) as secured, pytest.raises(BadRequest):
        await tls_connection.ask(secured, Enroll(token, b""), Enrolled)


def test_revocation_cuts_a_mount_unless_its_token_file_was_replaced(
    node: Machine, mount: Mount, tmp_path: Path
) -> None:
    first, file = add_user(node, "rotated"), tmp_path / "token"
    file.write_text(first["token"] + "\n")
    fixed = mount(node.address, env=environment() | {"DWFS_TOKEN": first["token"]})
    rotated = mount(node.address, "--token-file", file)
    durably(fixed.path / "kept")
    file.write_text(node.request("user credential add", "rotated")["token"])
    writer = Writer(rotated.path / "rotated")
    writer.start()
    unsent = os.open(fixed.path / "unsent", os.O_WRONLY | os.O_CREAT)
    node.request("user credential revoke", first["access_key"], "--yes")
    wait_until(
        lambda: "has lost access" in fixed.log and "using the new token" in rotated.log,
        "both mounts notice",
        time_limit(5),
    )
    began = time.monotonic()
    with pytest.raises(OSError, match="Input/output error"), open(unsent, "wb", buffering=0) as opened:  # noqa: PT012
        opened.write(bytes(MIB))
        os.fsync(opened)
    assert time.monotonic() - began < time_limit(10)
    assert not works(fixed)
    wait_until(lambda: not os.access(fixed.path / "kept", os.R_OK), "its leases have ended", time_limit(5))
    file.unlink()
    reload_worker(rotated.path)  # the next worker inherits the new token
    writer.stop()
    assert not writer.errors
    check_history(writer, rotated.path)
    assert timed(lambda: umount(fixed.path)) < time_limit(10)


@pytest.mark.long
def test_a_snapshot_can_be_mounted_remotely(node: Machine, mount: Mount) -> None:
    arguments = (node.address, "--token", add_user(node, "historian")["token"])
    live = mount(*arguments)
    (live.path / "versioned").write_text("old")
    node.request("snapshot create", "before")
    (live.path / "versioned").write_text("new")
    assert (mount(*arguments, "-o", "snapshot=before").path / "versioned").read_text() == "old"


@pytest.mark.long
def test_expiry_cuts_a_mount(node: Machine, mount: Mount) -> None:
    remote = mount(node.address, "--token", add_user(node, "brief", "mount", "--expires", "5s")["token"])
    wait_until(lambda: "credential has expired" in remote.log, "it is cut off", 10)
    assert not works(remote)


@pytest.mark.long
def test_a_mount_outlives_its_certificate_and_its_ca(node: Machine, mount: Mount) -> None:
    assert node.clock is not None
    token = add_user(node, "lasting")["token"]
    set_clock(node.clock, (4 - 7 * 86_400) * NS_PER_S)  # the certificate expires in 4 s
    remote = mount(node.address, "--token", token)
    set_clock(node.clock, 0)
    time.sleep(4)
    node.kill()
    node.serve()
    assert works(remote)
    assert node.log.count("certificate to user lasting") == 2
    node.request("ca rotate", "--yes")
    assert works(remote)
    assert node.log.count("certificate to user lasting") == 3


@pytest.mark.long
def test_a_remote_mount_works_from_fstab(node: Machine, tmp_path: Path) -> None:
    file, path = tmp_path / "token", tmp_path / "mnt"
    file.write_text(add_user(node, "fstab")["token"])
    path.mkdir()
    source = f"{node.address},127.0.0.1:{free_port()}"
    helper = (sys.executable, "-c", "import sys, dwfs.mount_helper as m; sys.exit(m.main())", source, path)
    options = ("-o", f"rw,_netdev,token_file={file}")
    try:
        assert "chmod 600" in run(*helper, *options).stderr
        run(*helper, *options)  # as `mount -a` does
        assert run("findmnt", "-no", "SOURCE", path).stdout.split() == [source]
        durably(path / "by-fstab")
    finally:
        umount(path)
        shutil.rmtree(log_directory(path))


def is_locked(path: Path) -> bool:
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno == errno.EAGAIN
    return False


def serving(machines: list[Machine], remote: Remote) -> Machine:
    address = remote.log.rpartition("connected to ")[2].split()[0]
    return next(machine for machine in machines if machine.address == address)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.long)])
def test_a_mount_moves_to_another_node_and_loses_nothing(three_nodes: Cluster, mount: Mount, fault: str) -> None:
    """Its node fails under load, returns, and then the mount's new node fails."""
    nodes = three_nodes.machines
    remote = mount(",".join(machine.address for machine in nodes), "--token", add_user(nodes[0], "host")["token"])
    other, content = nodes[2].mount("-o", "noautostart"), os.urandom(2 * MIB)
    durably(remote.path / "unlinked", content)
    writers = [Writer(remote.path / f"w{number}") for number in range(3)]
    with (
        (remote.path / "unlinked").open("rb", buffering=0) as unlinked,
        (remote.path / "locked").open("wb") as locked,
        (remote.path / "buffered").open("wb", buffering=0) as buffered,
    ):
        fcntl.flock(locked, fcntl.LOCK_EX)
        (other / "unlinked").unlink()
        (session,) = [row["session"] for row in serving(nodes, remote).request("status")["mounts"] if not row["pid"]]
        for writer in writers:
            writer.start()
        for _ in range(2):
            victim, rounds = serving(nodes, remote), [writer.done for writer in writers]
            wait_until(lambda: all(w.done > n + 5 for w, n in zip(writers, rounds, strict=True)), "there is load")  # noqa: B023
            buffered.write(content)
            pid = victim.pid
            victim.kill() if fault == "kill" else os.kill(pid, signal.SIGSTOP)
            try:
                durably(remote.path / "probe")
                assert serving(nodes, remote) is not victim
            finally:
                victim.serve() if fault == "kill" else os.kill(pid, signal.SIGCONT)
            wait_until(
                lambda: all(row["pid"] for row in victim.request("status")["mounts"]),  # noqa: B023
                "the old node has dropped the mount",
            )
        for writer in writers:
            writer.stop()
        assert session in [row["session"] for row in serving(nodes, remote).request("status")["mounts"]]
        time.sleep(1.5)  # the reaper runs once a second
        os.posix_fadvise(unlinked.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert unlinked.read() == content
        assert is_locked(other / "locked")
    assert (other / "buffered").read_bytes() == content * 2
    for writer in writers:
        assert not writer.errors
        check_history(writer, other)
    wait_until(lambda: not is_locked(other / "locked"), "the lock is released")
    wait_until(
        lambda: not any(machine.values()["orphans.waiting"] for machine in nodes),
        "the unlinked file is deleted",
        time_limit(30),
    )
    dwfs("umount", remote.path)


@pytest.mark.long
def test_mounts_choose_their_node_by_the_policy(three_nodes: Cluster, mount: Mount) -> None:
    """The first node has a round-trip time of 80 ms."""
    token, wire = add_user(three_nodes.machines[0], "host")["token"], Wire(three_nodes.machines[0].port, 0.04)
    servers = [f"127.0.0.1:{wire.port}", *(machine.address for machine in three_nodes.machines[1:])]
    made = []

    def chosen(*options: str) -> int:
        made.append(mount(",".join(servers), "--token", token, *options))
        return servers.index(made[-1].log.rpartition("connected to ")[2].split()[0])

    try:
        assert chosen("--balance", "Weighted_Random", "--weights", "1,1,1e9") == 2
        assert chosen("-o", "balance=round_robin") == 1  # the second mount of the cluster
        assert chosen("--balance", "least-connections") == 0
        assert works(made[-1])
        umount(made[-1].path)
        if LONG:  # on a busy machine, a near node may take longer than the distant one
            assert chosen() != 0
    finally:
        wire.end()


@pytest.mark.long
def test_bad_balancing_options_are_refused(tmp_path: Path, node: Machine) -> None:
    server = ("--server", node.address, "--token", add_user(node, "unbalanced")["token"])
    assert "round-robin" in refusal(tmp_path, *server, "--balance", "fastest")["message"]
    assert "2 weights were given for 1" in refusal(tmp_path, *server, "--weights", "2,1")["message"]
    assert "--server" in refusal(tmp_path, "--data", tmp_path / "data", "-o", "balance=latency")["message"]


@pytest.fixture
def namespaced_cluster(clusters: Callable[[], Cluster]) -> Cluster:
    cluster = clusters()
    cluster.networks = Networks()
    cluster.networks.begin()
    cluster.begin(3)
    return cluster


@pytest.mark.long
@pytest.mark.skipif(not can_make_networks(), reason="needs network namespaces, and root for them")
def test_a_mount_leaves_a_node_that_is_cut_off_from_its_cluster(namespaced_cluster: Cluster, mount: Mount) -> None:
    """The node still reaches the mount. It returns after its grace period, and must not close the session."""
    nodes, networks = namespaced_cluster.machines, namespaced_cluster.networks
    assert networks is not None
    token = add_user(nodes[0], "host")["token"]
    remote = mount(",".join(machine.address for machine in nodes), "--token", token, network=networks.add()[0])
    writer, content = Writer(remote.path / "w"), os.urandom(8 * MIB)
    writer.start()
    number = nodes.index(serving(nodes, remote)) + 1
    links = [pair for peer in (1, 2, 3) if peer != number for pair in ((peer, number), (number, peer))]
    for link in links:
        networks.drop(*link)
    assert timed(lambda: durably(remote.path / "large", content)) < 20
    writer.stop()
    time.sleep(65)
    for link in links:
        networks.deliver(*link)
    other = nodes[number - 1].mount()
    time.sleep(6)  # its queued operations are resent
    assert works(remote)
    assert not writer.errors
    check_history(writer, other)
    assert (other / "large").read_bytes() == content


@pytest.mark.long
def test_a_mount_leaves_a_node_that_is_removed(three_nodes: Cluster, mount: Mount) -> None:
    last = three_nodes.grow()
    three_nodes.wait_for_voters(4, via=last)
    first = three_nodes.machines[0]
    remote = mount(f"{last.address},{first.address}", "--token", add_user(first, "host")["token"], "--balance=ordered")
    assert serving(three_nodes.machines, remote) is last
    writer = Writer(remote.path / "w")
    writer.start()
    first.request("node remove", last.name, "--yes", "--force")
    wait_until(lambda: serving(three_nodes.machines, remote) is first, "the mount has moved")
    assert works(remote)
    writer.stop()
    assert not writer.errors
    check_history(writer, remote.path)
