"""User ids that were removed from the pods stay removed, and the hooks can pull the nodes' image. This uses the `helm` on the PATH."""

import os
import re
import shlex
import shutil
import subprocess

import pytest
import yaml

from tests.e2e.test_chart_values import CHECK, WITH_HOOKS, pod_specs
from tests.harness.charts import CHART, SCALED, rendered
from tests.harness.helm_api import serving_helm_api
from tests.harness.releases import ROOT

GUIDE = (ROOT / "docs/operate/kubernetes.md").read_text()
EXAMPLE = yaml.safe_load(re.search(r"```yaml\n(podSpec:.*?)```", GUIDE, re.DOTALL)[1])
IDS = ("runAsUser", "runAsGroup", "fsGroup")
WITH_NULLS = EXAMPLE | {"omitUserIds": False, "allPods": {"podSpec": {"securityContext": dict.fromkeys(IDS)}}}
ALL_PODS = {"workers": {"w": SCALED}, "check": CHECK}


def upgrades_of_the_guide():
    """Return the flags of each upgrade in the guide that keeps the release's values, without those that wait for pods."""
    lines = re.findall(r"(?m)^helm -n wheelsched upgrade wheelsched conf/helm/wheelsched (.*reuse-values.*?)(?: --wait.*)?$", GUIDE)
    assert len(lines) == 5
    return [shlex.split(line.replace("$DIR", "/restored").replace("$URL", "s3://bucket")) for line in lines]


@pytest.mark.skipif(not shutil.which("helm"), reason="no helm")
@pytest.mark.parametrize(("values", "further"), [(EXAMPLE, [["--reuse-values"]]), (WITH_NULLS, [])], ids=["omitUserIds", "nulls"])
def test_the_guides_upgrades_keep_the_user_ids_removed(tmp_path, values, further):
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(values | {"meshEncrypts": True}))
    with serving_helm_api() as url:

        def helm(*arguments):
            environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "HELM_KUBEAPISERVER": url}
            done = subprocess.run(["helm", *arguments], env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            return done.stdout

        upgrades = [["upgrade", *flags] for flags in (*upgrades_of_the_guide(), *further)]
        for verb, *flags in (["install", "-f", tmp_path / "values.yaml"], *upgrades):
            helm(verb, "wheelsched", CHART, "--no-hooks", "--disable-openapi-validation", *flags)
            pods = helm("get", "manifest", "wheelsched") + helm("get", "hooks", "wheelsched")
            assert pods.count("runAsNonRoot") >= 3 and not re.search(rf"({'|'.join(IDS)}):", pods), flags


def test_the_value_removes_exactly_the_three_ids_from_every_pod():
    expected = pod_specs(rendered(ALL_PODS, *WITH_HOOKS))
    for pod in expected.values():
        for name in IDS:
            del pod["securityContext"][name]
    assert pod_specs(rendered(ALL_PODS | {"omitUserIds": True}, *WITH_HOOKS)) == expected


@pytest.mark.parametrize(
    ("others", "of_hooks"),
    [
        ({}, "nodes"),
        ({"image": {"pullSecrets": [{"name": "image"}]}}, "nodes"),
        ({"allPods": "all"}, "nodes"),
        ({"upgradeCheck": "own"}, "own"),
    ],
)
def test_the_hooks_get_the_nodes_pull_secrets_unless_they_have_their_own(others, of_hooks):
    def with_secret(name):
        return {"podSpec": {"imagePullSecrets": [{"name": name}]}}

    values = ALL_PODS | with_secret("nodes") | {key: with_secret(each) if isinstance(each, str) else each for key, each in others.items()}
    secrets = {kind: pod.get("imagePullSecrets") for kind, pod in pod_specs(rendered(values, *WITH_HOOKS)).items()}
    assert secrets["Job"] == secrets["Pod"] == [{"name": of_hooks}]
    assert secrets["StatefulSet"] == [{"name": "nodes"}] != secrets["Deployment"]
