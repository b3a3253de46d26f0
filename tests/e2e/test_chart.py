"""The Helm chart, without Kubernetes: what it renders is valid, and nodes that are started as its pods would be form a cluster."""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from http_calls import Http, wait_until

from tests.harness.certificates import need_openssl
from tests.harness.charts import CHART, EVERYTHING, SCALED, helm, rendered, the
from tests.harness.inboxes import mail_server
from tests.harness.links import free_ports
from tests.harness.pages import OWN_NETWORK, ROOT
from tests.harness.process import MakeNode
from tests.integration.diagnostics.test_monitoring import needs_promtool, promtool
from wheelsched import __version__
from wheelsched.client import Client
from wheelsched.core.tokens import new_token
from wheelsched.runtime.config import check_settings
from wheelsched.runtime.per_process_settings import process_settings
from wheelsched.worker.options import WorkerOptions, add_arguments

MANIFEST = list(yaml.safe_load_all((ROOT / "conf/kubernetes.yaml").read_text()))
FIRST_STEPS = (ROOT / "docs/operate/kubernetes.md").read_text().split("```sh\n")[1].partition("```")[0]
VALUES = {
    "one": {"replicas": 1},
    "one with TLS": {"replicas": 1, "tlsSecret": "tls"},
    "three": {},
    "five": {"replicas": 5},
    "everything": EVERYTHING,
}


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, str]]:
    """Follow the guide's first steps, and return the files of each Secret. Without DNS, the certificate also needs the pods' addresses."""
    need_openssl()
    folder = tmp_path_factory.mktemp("secrets")
    addresses = "".join(f"IP:{OWN_NETWORK}1{number}," for number in range(3))
    script = re.sub(r"(?m)^(make|docker|kubectl|helm) (.*\\\n)*.*", "", FIRST_STEPS).replace("AltName=", f"AltName={addresses}")
    subprocess.run(["bash", "-ec", script], cwd=folder, env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}, check=True)
    created = {
        name: {file: (folder / file).read_text() for file in re.findall(r"--from-file=(\S+)", options)}
        for name, options in re.findall(r"create secret generic (\S+)(.*)", FIRST_STEPS)
    }
    return created | {EVERYTHING["tlsSecret"]: created["wheelsched-tls"]}


def lay_out_pod(root: Path, number: int, documents: list[Any], secrets: dict[str, dict[str, str]]) -> list[str]:
    """Play the kubelet: the pod's volumes below `root`, a loopback address for each pod. Returns the arguments of its command."""

    def moved(text: str) -> str:
        text = re.sub(r"wheelsched-(\d)\.wheelsched-nodes\.wheelsched\.svc\.cluster\.local", rf"{OWN_NETWORK}1\1", text)
        return re.sub(r"/(etc|var/lib)/wheelsched", rf"{root}\g<0>", text).replace("0.0.0.0", f"{OWN_NETWORK}1{number}")

    pod = the("StatefulSet", documents)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    folders = {mount["name"]: root / mount["mountPath"][1:] for mount in container["volumeMounts"]}
    for volume in pod["volumes"]:
        folders[volume["name"]].mkdir(parents=True, exist_ok=True)
        if "emptyDir" not in volume:
            files = secrets[volume["secret"]["secretName"]] if "secret" in volume else the("ConfigMap", documents)["data"]
            for name, text in files.items():
                (folders[volume["name"]] / name).write_text(moved(text))
    return [moved(argument) for argument in container["args"]]


def test_the_chart_is_of_this_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_the_manifest_is_the_chart_as_the_guide_installs_it() -> None:
    (options,) = re.findall(r"--set (\S+)", FIRST_STEPS)
    assert rendered({"meshEncrypts": False}, "--set", options, "--set", "image.tag=") == MANIFEST, "run: make chart"


@pytest.mark.parametrize("mesh_encrypts", [None, False, "false"])
def test_plain_text_needs_a_decision(mesh_encrypts: Any) -> None:
    with pytest.raises(AssertionError, match=r"would travel unencrypted; set tlsSecret .* meshEncrypts"):
        rendered({"meshEncrypts": mesh_encrypts})


@pytest.mark.parametrize("name", VALUES)
def test_it_passes_lint_and_its_settings_pass_the_check(name: str, secrets: Any, tmp_path: Path) -> None:
    helm("lint", "--strict", values=VALUES[name])
    documents = rendered(VALUES[name])
    *_, file = lay_out_pod(tmp_path, 0, documents, secrets)
    (container,) = the("StatefulSet", documents)["spec"]["template"]["spec"]["containers"]
    as_in_the_pod = {each["name"]: "wheelsched-0" for each in container["env"] if "valueFrom" in each} | {
        "WHEELSCHED_HTTP__HOST": "0.0.0.0"
    }
    if "peer_listen" in Path(file).read_text():
        as_in_the_pod["WHEELSCHED_NODE__PEER_LISTEN"] = "0.0.0.0:7080"
    settings = check_settings(Path(file), environment=as_in_the_pod)
    assert (len(settings.cluster.nodes) or 1) == VALUES[name].get("replicas", 3)


@pytest.mark.parametrize("name", VALUES)
def test_kubernetes_knows_every_field(name: str) -> None:
    validator = pytest.importorskip("kubernetes_validate", reason="no kubernetes-validate; `make chart` installs it")
    for document in rendered(VALUES[name], "--is-upgrade", "--api-versions", "apps/v1/StatefulSet"):
        if not document["apiVersion"].startswith(("monitoring.coreos.com", "keda.sh")):
            validator.validate(document, validator.latest_version(), strict=True)


@pytest.mark.parametrize(("tag", "written"), [(20261225, "20261225"), (1.5, "1.5"), ("1.10", "1.10"), ("", __version__)])
def test_an_image_tag_is_written_as_it_was_given(tag: Any, written: str) -> None:
    (container,) = the("StatefulSet", rendered({"image": {"tag": tag}}))["spec"]["template"]["spec"]["containers"]
    assert container["image"].endswith(f"/wheelsched:{written}")


@pytest.mark.parametrize(("limit", "cpu_request"), [(None, "100m"), (2, "100m"), ("1500m", "100m"), ("50m", "50m")])
def test_the_upgrade_check_inherits_the_nodes_cpu_limit(limit: Any, cpu_request: str) -> None:
    values = {"resources": {"limits": {"cpu": limit}}, "upgradeCheck": None}
    (container,) = the("Job", rendered(values, "--is-upgrade"))["spec"]["template"]["spec"]["containers"]
    assert (container["resources"]["limits"].get("cpu"), container["resources"]["requests"]["cpu"]) == (limit, cpu_request)


def test_values_set_the_resources_labels_and_annotations_of_the_upgrade_check() -> None:
    labels = {"sidecar.istio.io/inject": False, "app.kubernetes.io/component": "node"}
    check = {"resources": {"limits": {"cpu": "1"}}, "podLabels": labels, "podAnnotations": {"linkerd.io/inject": "disabled"}}
    pod = the("Job", rendered({"upgradeCheck": check}, "--is-upgrade"))["spec"]["template"]
    assert (pod["spec"]["containers"][0]["resources"], pod["metadata"]["annotations"]) == (check["resources"], check["podAnnotations"])
    assert [pod["metadata"]["labels"][key] for key in labels] == ["false", "upgrade-check"]


def test_pods_are_spread_over_zones_and_learn_theirs() -> None:
    def pod(**zones: Any) -> Any:
        return the("StatefulSet", rendered({"zones": zones}))["spec"]["template"]["spec"]

    assert [rule["topologyKey"] for rule in pod()["topologySpreadConstraints"]] == ["kubernetes.io/hostname", "topology.kubernetes.io/zone"]
    (source,) = [each["valueFrom"] for each in pod()["containers"][0]["env"] if each["name"] == "WHEELSCHED_NODE__ZONE"]
    assert source == {"fieldRef": {"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"}}
    assert {"name": "WHEELSCHED_NODE__MACHINE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}} in pod()["containers"][0]["env"]
    assert "zone" not in json.dumps(pod(enabled=False)).lower()

    *shell, program = pod(byPod=["eu-1a", 2])["containers"][0]["command"]
    assert program == "wheelsched"
    for number, zone in ((0, "eu-1a"), (1, "2"), (10, "labelled")):
        environment = {"PATH": os.environ["PATH"], "WHEELSCHED_NODE__ID": f"wheelsched-{number}", "WHEELSCHED_NODE__ZONE": "labelled"}
        assert subprocess.check_output([*shell, "printenv", "WHEELSCHED_NODE__ZONE"], env=environment, text=True).strip() == zone
    with pytest.raises(AssertionError, match="consists of letters"):
        pod(byPod=["two words"])


def test_a_pod_serves_on_until_it_has_left_its_service() -> None:
    pod = the("StatefulSet", MANIFEST)["spec"]["template"]["spec"]
    program, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert program == "sleep" and 5 <= int(seconds) <= pod["terminationGracePeriodSeconds"] - 30


@pytest.mark.parametrize(("grace_s", "pod_s"), [(5, 60), (300, 330), ("5m", 330)])
def test_a_nodes_pod_outlasts_the_grace_period_of_its_callbacks(grace_s: int | str, pod_s: int) -> None:
    nodes = the("StatefulSet", rendered({"settings": {"executor": {"grace_s": grace_s}}}))
    assert nodes["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == pod_s


def worker_pod(**values: Any) -> Any:
    worker = {"image": "shop:1", "app": "shop:app", "tokenSecret": "t", **values}
    return the("Deployment", rendered({"workers": {"w": worker}}))["spec"]["template"]["spec"]


@pytest.mark.parametrize("grace_s", [0, 600])
def test_a_workers_values_become_its_options_and_its_pod_outlasts_its_grace_period(grace_s: int) -> None:
    program = ["python", "-m", "wheelsched.worker"]
    pod = worker_pod(queues=["mail", "pdf"], slots=20, graceSeconds=grace_s, command=program, args=["--blocked-after", 30])
    (container,) = pod["containers"]
    assert container["command"][:4] == [*program, "shop:app"]
    add_arguments(parser := argparse.ArgumentParser())
    assert WorkerOptions.of(vars(parser.parse_args(container["command"][4:]))) == WorkerOptions(
        queues=("mail", "pdf"), slots=20, grace_s=grace_s, monitor=("0.0.0.0", 8081), blocked_after_s=30, log_format="json"
    )
    assert pod["terminationGracePeriodSeconds"] == grace_s + 30
    assert container["ports"] == [{"name": "monitor", "containerPort": 8081}]
    assert container["livenessProbe"]["httpGet"] == {"path": "/livez", "port": "monitor"}


def test_a_worker_without_a_monitor_has_no_probes() -> None:
    pod = worker_pod(monitor=False)
    (container,) = pod["containers"]
    assert container["command"] == ["wheelsched", "worker", "shop:app", "--log-format", "json"]
    assert "livenessProbe" not in container and pod["terminationGracePeriodSeconds"] == 60


def test_a_worker_is_not_process_1_of_its_pod() -> None:
    assert the("Deployment", rendered(EVERYTHING))["spec"]["template"]["spec"]["shareProcessNamespace"] is True


def test_a_grace_period_that_is_not_a_number_is_rejected() -> None:
    with pytest.raises(AssertionError, match=r"workers\.w\.graceSeconds must be a whole number"):
        worker_pod(graceSeconds="5m")


KEDA = Path(__file__).with_name("keda")


def without_unknown_fields(schema: Any) -> Any:
    """Return a schema that rejects the fields that it does not list, as `kubectl apply` does."""
    if not isinstance(schema, dict):
        return schema
    strict = {name: without_unknown_fields(part) for name, part in schema.items()}
    return strict | {"additionalProperties": False} if schema.get("type") == "object" and "properties" in schema else strict


@pytest.mark.parametrize(
    "more", [{}, {"minReplicas": 0, "jobsPerReplica": 2_000_000, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 900}}}]
)
def test_autoscaling_is_valid_by_the_schemas_of_keda(more: dict[str, Any]) -> None:
    documents = rendered({"workers": {"w": SCALED | {"autoscaling": {"maxReplicas": 9, **more}}}})
    for kind in ("ScaledObject", "TriggerAuthentication"):
        definition = yaml.safe_load((KEDA / f"keda.sh_{kind.lower()}s.yaml").read_text())["spec"]
        (version,) = definition["versions"]
        assert the(kind, documents)["apiVersion"] == f"{definition['group']}/{version['name']}"
        jsonschema.validate(the(kind, documents), without_unknown_fields(version["schema"]["openAPIV3Schema"]), jsonschema.Draft4Validator)
    spec, deployment = the("ScaledObject", documents)["spec"], the("Deployment", documents)
    (trigger,), scaler = spec["triggers"], json.loads((KEDA / "metrics-api.json").read_text())
    required = {each["name"] for each in scaler["parameters"] if not each.get("optional") and "default" not in each}
    assert trigger["type"] == scaler["type"] and trigger["metadata"].pop("authMode") == "bearer"  # the schema omits authentication
    assert required <= trigger["metadata"].keys() <= {each["name"] for each in scaler["parameters"]}
    assert (spec["minReplicaCount"], trigger["metadata"]["targetValue"]) == (more.get("minReplicas", 1), str(more.get("jobsPerReplica", 4)))
    assert spec["scaleTargetRef"]["name"] == deployment["metadata"]["name"] and "replicas" not in deployment["spec"]
    assert trigger["authenticationRef"]["name"] == the("TriggerAuthentication", documents)["metadata"]["name"]


def test_the_request_that_keda_is_given_counts_due_and_running_jobs(http: Http) -> None:
    (trigger,) = the("ScaledObject", rendered({"workers": {"w": SCALED}}))["spec"]["triggers"]
    path = trigger["metadata"]["url"].removeprefix("http://wheelsched.wheelsched.svc:8080")
    for queue, delay_s in (("mail", 0), ("mail", 0), ("mail", 3_600), ("pdf", 0), ("other", 0)):
        http.create(queue=queue, delay_s=delay_s)
    assert len(http.claim(wait_s=30, lease_s=600)) == 1
    wait_until(lambda: http.get(path)[trigger["metadata"]["valueLocation"]] == 3, timeout_s=30)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"queues": []}, "autoscaling needs queues"),
        ({"autoscaling": {"minReplicas": 1}}, "maxReplicas is missing"),
        ({"autoscaling": {"minReplicas": 3, "maxReplicas": 2}}, "minReplicas <= maxReplicas"),
        ({"autoscaling": {"maxReplicas": 2, "jobsPerReplica": "many"}}, "jobsPerReplica must be a whole number"),
    ],
)
def test_incomplete_autoscaling_is_rejected(change: dict[str, Any], error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        rendered({"workers": {"w": SCALED | change}})


@needs_promtool
def test_a_releases_alerts_see_only_its_own_pods(tmp_path: Path) -> None:
    spec = the("PrometheusRule", rendered({"prometheusRule": {"enabled": True}}))["spec"]
    rules = {rule["alert"]: rule for rule in spec["groups"][0]["rules"]}
    for rule in rules.values():
        assert not re.search(r"\b(up|wheelsched_\w+)\b(?!{namespace='wheelsched',pod=)", rule["expr"] + rule["annotations"]["console_url"])
    (tmp_path / "whole.yaml").write_text(yaml.safe_dump(spec))
    promtool("check", "rules", tmp_path / "whole.yaml")
    del rules["WheelschedAbsent"]["annotations"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "a", "rules": [rules["WheelschedAbsent"]]}]}))
    labels = {"severity": "page", "job": "wheelsched", "namespace": "wheelsched", "release": "wheelsched"}
    cases = [
        {
            "interval": "1m",
            "input_series": [{"series": f'up{{job="wheelsched",namespace="{namespace}",pod="{pod}"}}', "values": "1x10"}],
            "alert_rule_test": [{"eval_time": "5m", "alertname": "WheelschedAbsent", "exp_alerts": [{"exp_labels": labels}] * fires}],
        }
        for namespace, pod, fires in (
            ("staging", "wheelsched-0", 1),
            ("wheelsched", "b-wheelsched-0", 1),
            ("wheelsched", "wheelsched-0", 0),
        )
    ]
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": cases}))
    promtool("test", "rules", tmp_path / "test.yaml")


def test_the_operator_is_given_the_alerts_and_a_way_in() -> None:
    alerts = yaml.safe_load((ROOT / "conf/prometheus/alerts.yaml").read_text())["groups"][0]["rules"]
    rules = the("PrometheusRule", rendered({"prometheusRule": {"enabled": True}}))["spec"]["groups"][0]["rules"]
    assert [re.sub(r"namespace='\w+',pod=~'.*?',?", "", rule["expr"]).replace("{}", "") for rule in rules] == [a["expr"] for a in alerts]
    documents = rendered(EVERYTHING)
    for rule in the("PrometheusRule", documents)["spec"]["groups"][0]["rules"]:
        assert rule["annotations"]["runbook_url"].startswith("https://wiki.example.org/runbooks#")
        assert rule["annotations"]["console_url"].startswith("https://jobs.example.org/ui/")
    nodes, workers = [document for document in documents if document["kind"] == "PodMonitor"]
    assert nodes["metadata"]["labels"]["release"] == workers["metadata"]["labels"]["release"] == "prometheus"
    assert workers["spec"]["podMetricsEndpoints"] == [{"port": "monitor"}]
    assert nodes["spec"]["podMetricsEndpoints"] == [
        {
            "port": "api",
            "scheme": "https",
            "authorization": {"credentials": {"name": "scraper", "key": "token"}},
            "tlsConfig": {"serverName": "wheelsched.wheelsched.svc", "ca": {"secret": {"name": "tls", "key": "ca.crt"}}},
        }
    ]


@pytest.mark.linux
@pytest.mark.parametrize("tls", [False, True], ids=["mesh", "manifest"])
def test_three_pods_form_a_cluster(tls: bool, secrets: Any, make_node: MakeNode, tmp_path: Path) -> None:
    values = {"tlsSecret": "wheelsched-tls"} if tls else EVERYTHING | {"tlsSecret": "", "meshEncrypts": True}
    documents = MANIFEST if tls else rendered(values)
    commands = [lay_out_pod(tmp_path / str(number), number, documents, secrets) for number in range(3)]
    nodes = [make_node(str(number), command=commands[number], settings={"node.id": f"wheelsched-{number}"}) for number in range(3)]
    for node in nodes:
        node.spawn()
    urls = [node.wait_ready() for node in nodes]
    access = {"token": secrets["wheelsched"]["admin-token"].strip(), "ca_file": tmp_path / "0/etc/wheelsched/tls/ca.crt" if tls else None}
    with Client(urls[0], retries=20, **access) as first, Client(urls[2], retries=20, **access) as third:
        job = first.jobs.create("mail")
        assert wait_until(lambda: third.claim("mail", wait_s=5))[0].job_id == job.job_id

        def check_before_upgrade(**changed: str) -> subprocess.CompletedProcess[str]:
            return run_hook(hook["spec"]["template"], **changed)

        def run_hook(pod: Any, **changed: str) -> subprocess.CompletedProcess[str]:
            (container,) = pod["spec"]["containers"]
            environment = {each["name"]: f"{tmp_path}/0{each['value']}" for each in container["env"]} | {"WHEELSCHED_URL": urls[2]}
            return subprocess.run([sys.executable, *container["command"][1:]], env=environment | changed, capture_output=True, text=True)

        if not tls:
            assert run_hook(the("Pod", rendered({}, "--api-versions", "apps/v1/StatefulSet"))).stdout.endswith(" succeeded\n")
        hook = the("Job", rendered(values, "--is-upgrade"))
        assert hook["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
        # The manual adds a member before the upgrade that creates its pod.
        new = {"id": "wheelsched-3", "http": f"{OWN_NETWORK}13:8080", "peer": f"{OWN_NETWORK}13:7080"}
        third.request("POST", "/v1/cluster/nodes", new)
        wait_until(lambda: check_before_upgrade().returncode == 0, timeout_s=60)
        (new_token_file := tmp_path / "new-token").write_text(new_token())
        assert check_before_upgrade(WHEELSCHED_TOKEN_FILE=str(new_token_file)).returncode == 0
        nodes[0].kill()
        refusal = wait_until(lambda: (done := check_before_upgrade()).returncode and done.stderr, timeout_s=60)
        assert "these members are down: wheelsched-0;" in refusal and "--no-hooks" in refusal


@pytest.mark.parametrize(("replicas", "count"), [(3, 2), (3, 4), (1, 3)])
def test_every_process_is_scraped_and_reachable(replicas: int, count: int, secrets: Any, tmp_path: Path) -> None:
    documents = rendered(EVERYTHING | {"replicas": replicas, "workers": {}, "settings": {"cluster": {"processes": count}}})
    *_, file = lay_out_pod(tmp_path, 0, documents, secrets)
    processes = process_settings(check_settings(Path(file), environment={"WHEELSCHED_NODE__ID": "wheelsched-0"}))
    members = [member for each in processes for member in each.cluster.nodes if member.id == each.node.id]
    own_ports, peer_ports = ([int(getattr(member, kind).rpartition(":")[2]) for member in members] for kind in ("http", "peer"))
    (container,) = the("StatefulSet", documents)["spec"]["template"]["spec"]["containers"]
    named = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert [named[each["port"]] for each in the("PodMonitor", documents)["spec"]["podMetricsEndpoints"]] == own_ports
    allowed = [[each["port"] for each in rule["ports"]] for rule in the("NetworkPolicy", documents)["spec"]["ingress"]]
    assert allowed == [peer_ports, [8080, *own_ports]]


def test_the_nodes_pods_take_labels_and_annotations_but_still_match_their_selector() -> None:
    labels = {"azure.workload.identity/use": True, "app.kubernetes.io/name": "other"}
    spec = the("StatefulSet", rendered({"podLabels": labels, "podAnnotations": {"team": "jobs"}}))["spec"]
    assert spec["template"]["metadata"]["labels"] == spec["selector"]["matchLabels"] | {"azure.workload.identity/use": "true"}
    assert spec["template"]["metadata"]["annotations"]["team"] == "jobs"


def test_backups_get_their_settings_and_credentials() -> None:
    documents = rendered({"backups": {"url": "s3://bucket/backups", "keepSeconds": 2_592_000, "credentialsSecret": "bucket"}})
    settings = yaml.safe_load(the("ConfigMap", documents)["data"]["wheelsched.yaml"])
    assert settings["backups"] == {"url": "s3://bucket/backups", "lag_max_s": 60, "keep_s": 2_592_000}
    assert isinstance(settings["backups"]["keep_s"], int)
    assert the("StatefulSet", documents)["spec"]["template"]["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "bucket"}}]


@pytest.mark.parametrize("is_mail_down", [False, True])
def test_the_check_job_fails_only_if_it_cannot_deliver(tmp_path: Path, is_mail_down: bool) -> None:
    job = the("CronJob", rendered({"check": {"enabled": True, "secret": "check", "args": ["--all-tenants", "--confirm", 0]}}))
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    mounts = "|".join(mount["mountPath"] for mount in container["volumeMounts"])
    command = [re.sub(mounts, str(tmp_path), word) for word in container["command"] + container["args"]]
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "WHEELSCHED_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with mail_server() as mail:
        mail.is_down = is_mail_down
        (tmp_path / "urls").write_text(mail.url)
        assert subprocess.run(command, env=variables).returncode == (6 if is_mail_down else 0)
    assert ("no node is available" in mail.text) != is_mail_down and (tmp_path / "check.json").exists()
