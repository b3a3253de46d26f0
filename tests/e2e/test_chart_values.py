"""Each of the chart's values either takes effect or is reported, and the previous release's values keep their meaning."""

import json
import shutil

import pytest
import yaml

from tests.harness.charts import CHART, EVERYTHING, SCALED, helm, rendered, the
from tests.harness.releases import RELEASES, release_tree

WITH_HOOKS = ("--is-upgrade", "--api-versions", "apps/v1/StatefulSet")
CHECK = {"enabled": True, "secret": "check"}


def pod_specs(documents):
    specs = {kind: the(kind, documents)["spec"]["template"]["spec"] for kind in ("StatefulSet", "Deployment", "Job")}
    return specs | {"CronJob": check_pod(documents), "Pod": the("Pod", documents)["spec"]}


def check_pod(documents):
    return the("CronJob", documents)["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def test_the_maps_are_merged_into_each_kind_of_pod():
    def maps(name):
        pod = {"serviceAccountName": name, "volumes": [{"name": name}], "automountServiceAccountToken": True}
        return {"podSpec": pod, "containerSpec": {"env": [{"name": name}], "securityContext": {"readOnlyRootFilesystem": False}}}

    shared = {"podSpec": {"priorityClassName": "high", "serviceAccountName": "shared", "securityContext": {"runAsUser": None}}}
    values = {"allPods": shared, "workers": {"w": SCALED | maps("worker")}, "check": CHECK | maps("check"), "upgradeCheck": maps("hook")}
    expected = pod_specs(rendered({"workers": {"w": SCALED}, "check": CHECK}, *WITH_HOOKS))
    for kind, name in {"StatefulSet": "node", "Deployment": "worker", "CronJob": "check", "Job": "hook", "Pod": "hook"}.items():
        pod = expected[kind]
        pod |= {"priorityClassName": "high", "serviceAccountName": name, "automountServiceAccountToken": True}
        del pod["securityContext"]["runAsUser"]
        pod["volumes"].append({"name": name})
        pod["containers"][0]["env"].append({"name": name})
        pod["containers"][0]["securityContext"]["readOnlyRootFilesystem"] = False
    assert pod_specs(rendered(values | maps("node"), *WITH_HOOKS)) == expected


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"containerSpec": {"env": {"A": "1"}}}, "env in podSpec or containerSpec must be a list"),
        ({"workers": {"w": SCALED | {"podSpec": ["a"]}}}, "must be maps"),
        ({"check": CHECK | {"overdue": "1h; ls"}}, "give a duration such as 1h"),
    ],
)
def test_a_malformed_value_is_rejected(values, error):
    with pytest.raises(AssertionError, match=error):
        rendered(values)


def test_the_notes_list_exactly_the_unknown_values():
    def unknown(values):
        notes = json.loads(helm("install", "wheelsched", "--dry-run=client", "-ojson", values=values))["info"]["notes"]
        return notes.partition("WARNING")[2].partition("\n")[2].split()

    assert not unknown(EVERYTHING | {"global": {"a": 1}, "resources": {"limits": {"cpu": 1}}, "podSpec": {"hostname": "a"}})
    worker = SCALED | {"envFrom": [], "autoscaling": {"maxReplicas": 2, "min": 1}}
    values = {"backup": {"url": "a"}, "replicaCount": 5, "check": {"storage": {"class": "a"}}, "workers": {"w": worker}}
    assert unknown(values) == ["backup", "check.storage.class", "replicaCount", "workers.w.autoscaling.min", "workers.w.envFrom"]


def test_the_previous_charts_values_render_the_same_pods(tmp_path):
    """`--reuse-values` replaces the chart's defaults with the previous chart's."""
    previous = release_tree(RELEASES[-1]) / "conf/helm/wheelsched"
    reused = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(previous / "values.yaml", reused)
    values = EVERYTHING | {"image": {"tag": "pinned"}}
    before, after = (list(yaml.safe_load_all(helm("template", "a", *WITH_HOOKS, values=values, chart=each))) for each in (previous, reused))
    (old,), (new,) = check_pod(before)["containers"], check_pod(after)["containers"]
    old["command"] = new["command"]
    for kind in ("ConfigMap", "StatefulSet", "Deployment", "CronJob"):
        assert the(kind, after) == the(kind, before)


@pytest.mark.parametrize(("overdue", "given"), [(None, "1h"), (1_209_600, "1209600"), (0, "0"), ("", "0"), (False, "0")])
def test_the_check_gets_its_overdue_value(overdue, given):
    (container,) = check_pod(rendered({"check": CHECK | {"overdue": overdue}}))["containers"]
    assert container["args"][:2] == ["--overdue", given]
