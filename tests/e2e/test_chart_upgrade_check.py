"""The chart's hook, without Kubernetes. Helm renders its input, and the cluster's status is a document. tests/pods runs it on real pods."""

import json
import os
import shutil
import subprocess
import sys
from functools import cache
from types import ModuleType

import pytest

from tests.harness.certificates import Authority
from tests.harness.charts import rendered, the
from tests.harness.releases import ROLLING_RELEASES, release_tree
from wheelsched.core.errors import Unavailable
from wheelsched.core.tokens import new_token
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED

BAD_BACKUPS = {"backups": {"url": "file:///backups", "keepSeconds": "30d"}}
PODS = ("wheelsched-0", "wheelsched-1", "wheelsched-2")


@cache
def hook_pod(values_json):
    return the("Job", rendered(json.loads(values_json), "--is-upgrade"))["spec"]["template"]["spec"]


def setting(name, value):
    for part in reversed(name.split(".")):
        value = {part: value}
    return {"settings": value}


def tls(mode):
    return {} if mode == "off" else {"tlsSecret": "tls"} | setting("cluster.tls.mode", mode)


def status(*members, down=(), leader="wheelsched-0", **fields):
    nodes = [{"id": f"wheelsched-{each}", "state": "active", "up": each not in down} for each in members or range(3)]
    groups = [{"group": str(group), "leader": leader, "replicas": []} for group in (*range(32), "meta")]
    return {"name": "wheelsched", "id": "c1", "format": NEWEST_FORMAT, "nodes": nodes, "groups": groups} | fields


@pytest.fixture(scope="module")
def secrets(tmp_path_factory):
    """Return a folder with a subfolder for each Secret."""
    root = tmp_path_factory.mktemp("secrets")
    first, second = new_token(), new_token()
    for name, secret, extra in (("wheelsched", first, second), ("copy", f"{first}\n", ""), ("swapped", second, first), ("short", "a", "")):
        (root / name).mkdir()
        for file, text in {"admin-token": new_token(), "cluster-secret": secret, "extra": extra}.items():
            (root / name / file).write_text(text)
    ca, other = Authority(root), Authority(root, "other")
    for name, authority, pods in (("tls", ca, PODS), ("renewed", ca, PODS), ("other-ca", other, PODS), ("two-names", ca, PODS[:2])):
        (root / name).mkdir()
        shutil.copy(authority.issue(f"{name}/tls", *(f"DNS:{pod}" for pod in pods)).cert_file, root / name / "tls.crt")
        shutil.copy(authority.ca_file, root / name / "ca.crt")
    return root


@pytest.fixture(scope="module")
def hook():
    """Return the script that the chart renders, as a module."""
    module = ModuleType("hook")
    exec(hook_pod("{}")["containers"][0]["command"][2], vars(module))
    return module


@pytest.fixture
def problems(hook, secrets, monkeypatch):
    """Return a function that runs the hook in this process, and returns its reasons for a rejection as one text."""

    def plan_for(values, prefix):
        pod = hook_pod(json.dumps(values))
        (container,) = pod["containers"]
        text = container["command"][-1]
        for volume, mount in zip(pod["volumes"], container["volumeMounts"], strict=True):
            if "secret" in volume:
                text = text.replace(mount["mountPath"], str(secrets / volume["secret"]["secretName"]))
        for variable in container["env"]:
            if variable["name"].startswith("NEW_") and "value" in variable:
                monkeypatch.setenv(variable["name"].replace("NEW_", prefix), variable["value"])
        return json.loads(text.replace("NEW_", prefix))

    def run(values, *, running=None, cluster=None, url="http://127.0.0.1:1", ready_count=3, config_check=False):
        def fetch_cluster():
            if isinstance(cluster, Exception):
                raise cluster
            return cluster or status()

        plan = plan_for(values, "NEW_") | {"readyCount": ready_count}
        if running is not None:
            plan["running"] = plan_for(running, "RUNNING_")["new"]
        monkeypatch.setenv("WHEELSCHED_URL", url)
        monkeypatch.setattr(hook, "fetch_cluster", fetch_cluster)
        monkeypatch.setattr(hook, "CHECK_COUNT", 1)
        if not config_check:  # it starts a process
            monkeypatch.setattr(hook, "check_settings", lambda _: iter(()))
        return "\n".join(hook.find_problems(plan))

    return run


def test_the_settings_are_checked_with_the_nodes_variables_and_secrets(problems):
    values = BAD_BACKUPS | {"secret": "short", "env": [{"name": "WHEELSCHED_FEED__KEEP_S", "value": "1"}]}
    found = problems(values, config_check=True)
    assert "backups.keep_s 0 is below 60" in found and "feed.keep_s 1 is below" in found and "has only 1 bytes" in found


@pytest.mark.parametrize("release", ROLLING_RELEASES)
def test_the_script_checks_a_single_nodes_settings_in_an_older_image(release):
    (container,) = hook_pod(json.dumps(setting("feed.keep_s", 1) | {"replicas": 1}))["containers"]
    environment = os.environ | {"PYTHONPATH": str(release_tree(release)), "WHEELSCHED_URL": "http://127.0.0.1:1"}
    done = subprocess.run([sys.executable, *container["command"][1:]], cwd="/", env=environment, capture_output=True, text=True)
    _, reason = done.stderr.splitlines()
    assert done.returncode == 1 and "feed.keep_s 1 is below" in reason and "--no-hooks" in done.stderr


@pytest.mark.parametrize(
    "values",
    [
        {"settings": {"scheduler": {"time_zone_dir": "/volume/zones"}, "auth": {"admin_token_file": "/volume/token"}}},
        {"env": [{"name": "WHEELSCHED_CLUSTER__NAME", "valueFrom": {"secretKeyRef": {"name": "missing", "key": "name"}}}]},
        {"env": [{"name": "WHEELSCHED_CLUSTER__NAME_FILE", "value": "/volume/name"}]},
        {"env": [{"name": "WHEELSCHED_CLUSTER_NAME", "value": "$(NAME)"}]},
    ],
)
def test_what_only_the_nodes_can_read_is_a_warning(problems, values, capsys):
    assert not problems(values, running={}, config_check=True)
    assert "warning: could not fully check the settings: only the nodes can" in capsys.readouterr().out


def test_a_cluster_that_does_not_respond_is_a_warning(problems, capsys):
    assert not problems({}, running={}, cluster=Unavailable("the node is starting"))
    assert "warning: could not fully check the members" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("running", "values", "remedy"),
    [
        ({}, setting("cluster.name", "other"), "set cluster.name to wheelsched"),
        ({}, {"env": [{"name": "WHEELSCHED_CLUSTER__GROUP_COUNT", "value": "8"}]}, "set cluster.group_count to 32"),
        ({}, setting("cluster.format_max", NEWEST_FORMAT - 1), "remove cluster.format_max"),
        ({}, setting("node.data_dir", "/tmp"), "keep node.data_dir"),
        ({}, setting("store.kind", "memory"), "and store.kind"),
        ({}, setting("http.port", 9000), "this http.port"),
        ({}, setting("http.host", "127.0.0.1"), "this http.host"),
        ({}, setting("http.tls.cert_file", "/volume/cert"), "this http.tls.cert_file"),
        ({}, setting("http.tls.client_ca_file", "/volume/ca"), "this http.tls.client_ca_file"),
        ({}, setting("node.peer_listen", "0.0.0.0:7000"), "this node.peer_listen"),
        ({}, {"secret": "swapped"}, "#rotate-the-cluster-secret"),
        ({}, {"tlsSecret": "tls"}, "#turn-tls-on-or-off"),
        ({}, tls("prefer"), "#turn-tls-on-or-off"),
        (tls("accept"), tls("require"), "#turn-tls-on-or-off"),
        (tls("require"), {}, "#turn-tls-on-or-off"),
        (tls("require"), {"tlsSecret": "other-ca"}, "both CAs"),
        (tls("require"), {"tlsSecret": "two-names"}, "DNS:wheelsched-2"),
    ],
)
def test_values_that_no_rollout_can_reach_are_rejected_with_a_remedy(problems, running, values, remedy):
    assert remedy in problems(values, running=running)


ROTATION = setting("cluster.extra_secret_file", "/etc/wheelsched/secrets/extra")


@pytest.mark.parametrize(
    ("running", "values"),
    [
        ({}, {"replicas": 5}),
        ({}, {"secret": "copy"}),
        ({}, {"settings": {"cluster": {"processes": 2, "format_max": NEWEST_FORMAT}, "node": {"data_dir": "./data/"}}}),
        (ROTATION, ROTATION | {"secret": "swapped"}),
        ({}, tls("accept")),
        (tls("accept"), tls("prefer")),
        (tls("prefer"), tls("require")),
        (tls("require"), {"tlsSecret": "renewed"}),
        (setting("http.host", "127.0.0.1"), setting("http.host", "127.0.0.1")),
    ],
)
def test_values_that_a_rollout_can_reach_pass_without_a_warning(problems, running, values, capsys):
    assert (problems(values, running=running), capsys.readouterr().out) == ("", "")


def test_a_certificate_that_lacks_a_future_pod_is_a_warning(problems, capsys):
    assert not problems(tls("require") | {"replicas": 5}, running=tls("require"))
    assert "DNS:wheelsched-3" in capsys.readouterr().out


def test_tls_is_rejected_during_an_unfinished_rollout_if_a_node_serves_plain_http(problems, node):
    assert "#turn-tls-on-or-off" in problems(tls("require"), url=node.url.replace("http:", "https:"))
    assert not problems(tls("require"), url="https://127.0.0.1:1")


def test_a_users_own_volume_named_tls_is_not_taken_for_tls_secret():
    own = {"volumes": [{"name": "tls", "secret": {"secretName": "bucket-ca"}}], "volumeMounts": [{"name": "tls", "mountPath": "/ca"}]}
    assert hook_pod(json.dumps(own)) == hook_pod("{}")


def test_a_domain_is_rejected_only_if_it_alone_does_not_resolve(hook, problems, monkeypatch):
    for resolving, is_rejected in (("cluster.local", True), (".local", False), ("nothing", False)):
        monkeypatch.setattr(hook, "_resolves", lambda host, suffix=resolving: host.endswith(suffix))
        assert ("correct clusterDomain" in problems({"clusterDomain": "other.local"}, running={})) == is_rejected


def test_a_single_node_may_turn_on_tls_and_switch_to_restored_data(problems):
    restored = {"node": {"data_dir": "restored"}, "cluster": {"group_count": 64}}
    assert not problems({"replicas": 1, "tlsSecret": "tls", "settings": restored}, running={"replicas": 1}, cluster=status(0, id=""))
    assert not problems({"tlsSecret": "tls"}, running={"replicas": 1}, cluster=status(0, id=""))


@pytest.mark.parametrize(
    ("values", "cluster", "reason"),
    [
        ({}, status(*range(5)), "delete the members wheelsched-3, wheelsched-4; set it to 5"),
        ({"replicas": 1}, status(), "delete the members wheelsched-1, wheelsched-2"),
        ({"replicas": 1}, status(0), "a single node cannot open a cluster's data"),
        ({}, status(0, 1, 2, "1-p2"), "stop the members wheelsched-1-p2"),
        ({}, status(format=NEWEST_FORMAT + 1), "use a newer image"),
        ({}, status(format=OLDEST_SERVED - 1), "first upgrade to release 0.10.0 without cluster.format_max, or stop all nodes"),
        (setting("cluster.format_max", 6), status(format=6), f"remove cluster.format_max, or raise it to {OLDEST_SERVED}"),
        ({}, status(down=[1]), "these members are down: wheelsched-1"),
        ({}, status(0, 1, 2, "2/1", down=[2, "2/1"]), "these members are down"),
        ({}, status(down=[0, 2], leader=None), "these members are down"),
    ],
)
def test_an_upgrade_that_endangers_the_present_members_is_rejected(problems, values, cluster, reason):
    assert reason in problems(values, cluster=cluster)


def test_the_oldest_served_format_can_roll_and_one_pod_may_have_any_older_format(problems, capsys):
    assert not problems(setting("cluster.format_max", OLDEST_SERVED), running={}, cluster=status(format=OLDEST_SERVED))
    assert not problems({"replicas": 1}, cluster=status(0, id="", format=1))
    assert not problems({"replicas": 1} | setting("cluster.processes", 2), cluster=status(0, "0-p2", format=1))
    assert capsys.readouterr().out == ""


def test_a_format_max_that_is_not_served_is_rejected_even_if_the_cluster_does_not_respond(problems):
    found = problems(setting("cluster.format_max", OLDEST_SERVED - 1), cluster=Unavailable("the node is starting"), config_check=True)
    assert "no node would start" in found and "cluster.format_max" in found


def test_removed_and_joining_members_need_no_pod(problems):
    cluster = status(*range(5), down=[3, 4])
    cluster["nodes"][3]["state"], cluster["nodes"][4]["state"] = "removed", "joining"
    assert not problems({}, cluster=cluster)


def test_an_upgrade_may_repair_the_last_pods_or_a_stopped_cluster(problems):
    assert not problems({}, cluster=status(down=[2]))
    assert not problems({"replicas": 5}, cluster=status(*range(5), down=[3, 4], leader=None))
    assert not problems({}, cluster=status(down=[0, 2], leader=None), ready_count=0)
    assert problems({}, cluster=status(down=[0]), ready_count=0)


def test_a_broken_link_to_the_last_pod_is_no_failed_rollout(problems):
    cluster = status(down=[2])
    cluster["nodes"][0]["unreached"] = ["wheelsched-2"]
    assert "other nodes still reach wheelsched-2" in problems({}, cluster=cluster)


def test_kubernetes_finds_nothing_to_expand_in_the_command():
    (container,) = hook_pod(json.dumps(setting("blobs.url", "file:///$(WHEELSCHED_URL)$$")))["containers"]
    plan = container["command"][-1]
    assert "$" not in plan and "$(WHEELSCHED_URL)$$" in json.loads(plan)["new"]["settings"]
