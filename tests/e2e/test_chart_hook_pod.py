"""When the hook has a pod, and its labels. Helm looks up the running release in a stand-in for the Kubernetes API."""

import json

import pytest

from tests.harness.charts import rendered, the
from tests.support.receivers import answer
from tests.support.threaded_servers import http_server

SINGLE = {"replicas": 1}
KINDS = {"v1": ("ConfigMap", "Service", "Pod"), "apps/v1": ("StatefulSet",), "batch/v1": ("Job",), "policy/v1": ("PodDisruptionBudget",)}


def api_pages(documents):
    """Return the API's responses by path: those for discovery, and one for each of the `documents`."""
    groups = [{"name": name.split("/")[0], "versions": [{"groupVersion": name, "version": "v1"}]} for name in KINDS if name != "v1"]
    pages = {"/version": {"gitVersion": "v1.34.0"}, "/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
    for version, kinds in KINDS.items():
        path = "/api/v1" if version == "v1" else f"/apis/{version}"
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        pages[path] = {"groupVersion": version, "resources": resources}
        for each in (each for each in documents if each["kind"] in kinds):
            pages[f"{path}/namespaces/wheelsched/{each['kind'].lower()}s/{each['metadata']['name']}"] = each | {"status": {}}
    return pages


@pytest.mark.parametrize(
    ("running", "values", "has_hook"),
    [
        (SINGLE, SINGLE | {"image": {"tag": "next"}}, False),
        (SINGLE, SINGLE | {"settings": {"logging": {"level": "debug"}}}, True),
        ({}, SINGLE, True),
        ({}, {}, True),
    ],
)
def test_only_a_single_node_that_keeps_its_settings_has_no_hook(running, values, has_hook, tmp_path, monkeypatch):
    pages = api_pages(rendered(running))

    def respond(request):
        page = pages.get(request.path.partition("?")[0])
        return answer(200, json.dumps(page).encode(), Content_Type="application/json") if page else answer(404)

    (tmp_path / "config").touch()
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))
    with http_server("127.0.0.1", respond) as server:
        documents = rendered(values, "--is-upgrade", "--dry-run=server", "--disable-openapi-validation", "--kube-apiserver", server.url)
    assert any(document["kind"] == "Job" for document in documents) == has_hook


def test_a_null_label_or_annotation_is_empty():
    values = {"upgradeCheck": {"podLabels": {"team": None}, "podAnnotations": {"team": None}}}
    metadata = the("Job", rendered(values, "--is-upgrade"))["spec"]["template"]["metadata"]
    assert metadata["labels"]["team"] == metadata["annotations"]["team"] == ""
