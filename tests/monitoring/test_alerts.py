"""Alerts on real daemons, with real receivers."""

import socket
import subprocess
import time

import pytest

from tests.cluster.conftest import clusters, pytest_runtest_makereport  # noqa: F401 - fixtures
from tests.encryption.plaintext import new_key
from tests.harness.time_limits import time_limit
from tests.monitoring.alert_receivers import Webhook, alertmanager, mail_server, server_tls
from tests.monitoring.alert_services import ROUTING_KEY, SERVICES, Services
from tests.mount.volume import dwd, wait_until

ALWAYS = ("--metric", "dwfs_volume_inodes", "--when", ">= 0")


@pytest.fixture
def hook():
    with Webhook() as server:
        yield server


def states(node):
    return {row["rule"]: row["state"] for row in node.request("alert ls")["alerts"]}


def refusal(node, *arguments):
    done = dwd("alert", *arguments, "--data", node.data, check=False)
    assert done.returncode != 0
    return done.stderr


def files_with(directory, text):
    return [path for path in directory.rglob("*") if path.is_file() and text in path.read_bytes()]


def test_an_alert_reaches_each_kind_of_receiver_once_across_a_restart(clusters, hook, tmp_path):  # noqa: F811, PLR0915
    node = clusters().machine()
    node.init("--key-file", new_key(tmp_path / "key"))
    node.serve()
    tls, ca = server_tls(tmp_path)
    (login := tmp_path / "login").write_text("ops:hunter2\n")
    (routing_key := tmp_path / "routing-key").write_text(ROUTING_KEY)
    with (
        mail_server(tls) as (port, mails),
        alertmanager(tmp_path) as (manager, active),
        socket.create_server(("127.0.0.1", 0)) as hanging,
        Services() as services,
    ):
        node.request("alert rule set", "inodes", *ALWAYS, "--disable")
        add = ("alert receiver add", "--rule", "inodes")
        node.request(*add, "a-hanging", f"http://127.0.0.1:{hanging.getsockname()[1]}")
        node.request("alert receiver add", "hook", f"{hook.url}/SECRETPATH?key=SECRETKEY")
        node.request(*add, "broken", f"{hook.url}/broken/SECRETPATH")
        node.request(*add, "later", hook.url, "--escalate-after", "1h")
        node.request(*add, "manager", manager, "--alertmanager")
        mail = ("--to", "ops@example.com", "--ca-file", ca, "--auth-file", login)
        node.request(*add, "mail", f"smtp://127.0.0.1:{port}", *mail)
        for name in SERVICES:
            key = ("--auth-file", routing_key) if name == "pagerduty" else ()
            [added] = node.request(*add, name, services.url(name), "--format", name.title(), *key)["receivers"]
            assert (added["kind"], added["format"]) == ("webhook", name)
        node.request("alert rule set", "inodes", *ALWAYS, "--remedy", "Count PLANTED.")
        wait_until(
            lambda: hook.alerts("inodes", "firing") and mails and active(), "each receiver is notified", time_limit(10)
        )
        assert hook.notices[0]["path"] == "/SECRETPATH?key=SECRETKEY"
        assert "[WARNING]" in mails[0]["Subject"]
        assert "Count PLANTED." in mails[0].get_content()
        assert active()["inodes"]["annotations"]["description"] == "Count PLANTED."
        wait_until(lambda: all(services.shown.values()), "each service accepts its format")
        assert node.request("alert test", "pagerduty")["deliveries"][0]["delivered"]
        assert ["inodes" in summary for summary in services.incidents.values()] == [True]  # the test's is resolved

        wait_until(lambda: "DWFS_ALERTING_FAILING" in node.health_codes(), "the broken receiver is a finding")
        assert node.request("alert test", "hook")["deliveries"][0]["delivered"]
        assert "status 500" in node.request("alert test", "broken", check=False)["deliveries"][0]["problem"]
        node.request("alert ack", hook.alerts("inodes", "firing")[0]["id"], "--comment", "mine")
        silence = node.request("alert silence", "DWFS_BRICK_*", "--for", "1h")["silences"]
        wait_until(lambda: hook.alerts("DWFS_ALERTING_FAILING", "firing"), "the broken receiver is an alert")
        shown = [node.request(command) for command in ("alert receiver ls", "alert ls", "audit ls")]
        assert "SECRET" not in str(shown) + node.log
        assert "alert receiver add" in str(shown)
        assert "1 h" in dwd("alert", "receiver", "ls", "--data", node.data).stdout

        node.kill()
        node.serve()
        assert states(node)["inodes"] == "acknowledged"
        assert node.request("alert ls")["silences"] == silence
        node.request("alert unsilence", silence[0]["id"])
        node.request("alert rule rm", "inodes", "--yes")
        wait_until(lambda: hook.alerts("inodes", "resolved") and len(mails) > 1 and active() == {}, "it is resolved")
        wait_until(lambda: not services.incidents, "the incident is resolved")
        chats = [services.shown[name] for name in ("slack", "teams", "google-chat")]
        wait_until(lambda: all(len(texts) > 1 for texts in chats), "each chat service is notified")
    assert [[text.split()[0] for text in texts] for texts in chats] == [["[WARNING]", "[RESOLVED]"]] * 3
    assert [len(hook.alerts("inodes", status)) for status in ("firing", "resolved")] == [1, 1]
    assert not [notice for notice in hook.notices if notice["receiver"] == "later"]
    [past] = node.request("alert history", "--rule", "inodes")["alerts"]
    assert (past["state"], past["comment"]) == ("resolved", "mine")
    assert files_with(node.root, b"PLANTED") == files_with(node.root, b"SECRETPATH") == []
    exported = dwd("alert", "rules", "--prometheus", "--data", node.data).stdout
    (tmp_path / "rules.yml").write_text(exported)
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], check=True, capture_output=True)


@pytest.mark.long
def test_a_failed_brick_of_an_idle_volume_reaches_a_webhook_within_15_s(clusters, hook):  # noqa: F811
    cluster = clusters()
    cluster.begin(1)
    [node] = cluster.machines
    node.request("alert receiver add", "hook", hook.url)
    time.sleep(12)  # idle bricks are probed less often
    brick, lost = node.bricks[0], time.monotonic()
    brick.rename(moved := brick.with_name("away"))
    wait_until(lambda: hook.alerts("DWFS_BRICK_MISSING", "firing"), "the notice arrives", 15)
    [alert] = hook.alerts("DWFS_BRICK_MISSING", "firing")
    print(f"notified after {alert['at'] - lost:.1f} s")  # noqa: T201
    assert str(brick) in alert["summary"]
    assert "dwd brick replace" in alert["remedy"]
    node.request("health mute", "DWFS_BRICK_MISSING", "--for", "1h")
    wait_until(lambda: states(node)["DWFS_BRICK_MISSING"] == "muted", "the mute applies")
    moved.rename(brick)
    wait_until(lambda: hook.alerts("DWFS_BRICK_MISSING", "resolved"), "it is resolved", 30)


@pytest.mark.long
def test_a_healthy_volume_writes_nothing_and_a_profile_refuses_plaintext(clusters, tmp_path):  # noqa: F811
    node = clusters().machine()
    node.init("--key-file", new_key(tmp_path / "key"))
    node.serve()
    time.sleep(6)
    assert (node.data / "alerts").exists() == bool(node.request("alert history")["alerts"])
    assert "dwd alert receiver add" in refusal(node, "test")
    node.request("audit set", "--retention-days", "2190", "--yes")
    node.request("compliance enable", "soc2", "--yes")
    # A rule that cannot fire, so that nothing would be sent even if the receiver were accepted.
    arguments = ("receiver", "add", "plain", "http://receiver.invalid/", "--rule", "DWFS_REGION_REMOVED")
    assert "requires TLS" in refusal(node, *arguments)


@pytest.mark.long
def test_a_cluster_notifies_once_through_a_change_of_leader_and_a_loss_of_quorum(clusters, hook):  # noqa: F811
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    second, survivor = (machine for machine in cluster.machines if machine is not leader)
    wait_until(lambda: "DWFS_NODE_UNREACHABLE" not in states(leader), "the alerts of joining nodes end", 40)
    second.request("alert receiver add", "hook", hook.url)
    second.request("alert rule set", "everywhere", *ALWAYS)
    follows = ("--metric", "dwfs_raft_role", "--label", "role=follower", "--when", "== 1")
    second.request("alert rule set", "followers", *follows)
    wait_until(lambda: hook.alerts("everywhere", "firing") and hook.alerts("followers", "firing"), "notices", 30)
    wait_until(lambda: all("followers" in states(machine) for machine in cluster.machines), "every node lists them")
    survivor.request("alert ack", "everywhere")
    assert states(leader)["everywhere"] == "acknowledged"

    leader.kill()
    wait_until(lambda: hook.alerts("DWFS_NODE_UNREACHABLE", "firing"), "the dead node alerts", 40)
    assert states(second)["everywhere"] == "acknowledged"
    time.sleep(1)  # for the record of that delivery
    second.kill()
    survivor.kill()
    assert not hook.alerts("DWFS_NO_LEADER", "firing")
    survivor.launch()
    wait_until(lambda: hook.alerts("DWFS_NO_LEADER", "firing"), "the loss of quorum alerts", 40)
    survivor.request("alert ack", "DWFS_NO_LEADER")
    for node in (leader, second):
        node.launch()
    for node in cluster.machines:
        node.wait_until_listening()
    wait_until(lambda: hook.alerts("DWFS_NO_LEADER", "resolved"), "the quorum is back", 60)
    wait_until(lambda: len(hook.alerts("DWFS_NODE_UNREACHABLE", "resolved")) >= 2, "the nodes are back", 30)
    for rule, count in (("everywhere", 1), ("followers", 1), ("DWFS_NO_LEADER", 1), ("DWFS_NODE_UNREACHABLE", 2)):
        assert len(hook.alerts(rule, "firing")) == count, rule
    assert not hook.alerts("everywhere", "resolved")


@pytest.mark.long
def test_a_witness_is_observed_and_shows_the_leaders_alerts(clusters):  # noqa: F811
    cluster = clusters()
    cluster.begin(2)
    witness, first = cluster.machine(), cluster.machines[0]
    witness.witness = True
    witness.join(first.token())
    witness.serve()
    first.request("alert rule set", "everywhere", "--metric", "dwfs_build_info", "--when", "> 0")

    def nodes():
        return [
            row["nodes"]
            for row in witness.request("alert ls", check=False).get("alerts", ())
            if row["rule"] == "everywhere"
        ]

    wait_until(lambda: nodes() == [[1, 2, 3]], "all nodes are observed", 30)
    assert not (witness.data / "alerts").exists()
    assert "another node" in refusal(witness, "test")
