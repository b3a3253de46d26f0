"""Renders the Helm chart, and has sample values for it."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.harness.releases import ROOT

CHART = ROOT / "conf/helm/wheelsched"
SAFE_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # The compiled one is many times faster.
EVERYTHING = {
    "tlsSecret": "tls",
    "ingress": {"enabled": True, "host": "jobs.example.org", "className": "traefik", "tlsSecret": "public"},
    "networkPolicy": {"enabled": True},
    "podMonitor": {"enabled": True, "tokenSecret": "scraper", "labels": {"release": "prometheus"}},
    "prometheusRule": {"enabled": True, "runbooksUrl": "https://wiki.example.org/runbooks"},
    "workers": {"mailer": {"image": "shop:1", "app": "shop.tasks:app", "tokenSecret": "mailer", "env": [{"name": "A", "value": "1"}]}},
    "check": {"enabled": True, "secret": "check", "podLabels": {"sidecar.istio.io/inject": "false"}},
    "nodeSelector": {"disk": "ssd"},
    "zones": {"whenShort": "DoNotSchedule", "byPod": ["a", "b", "c"]},
    "volumes": [{"name": "backups", "emptyDir": {}}],
    "volumeMounts": [{"name": "backups", "mountPath": "/backups"}],
    # Helm reads numbers as floats, and may write a large one with an exponent.
    "settings": {"store": {"log_bytes_max": 2**34}, "cluster": {"group_count": 4}},
}
SCALED = {
    "image": "shop:1",
    "app": "shop:app",
    "tokenSecret": "t",
    "queues": ["mail", "pdf"],
    "slots": 4,
    "autoscaling": {"maxReplicas": 9},
}


def helm(*arguments: str, values: dict[str, Any], chart: Path = CHART) -> str:
    if not shutil.which("helm"):
        pytest.skip("no helm")
    values = {"meshEncrypts": "tlsSecret" not in values} | values
    done = subprocess.run(["helm", *arguments, chart, "-n", "wheelsched", "-f-"], input=json.dumps(values), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def rendered(values: dict[str, Any], *options: str) -> list[Any]:
    return list(yaml.load_all(helm("template", "wheelsched", *options, values=values), SAFE_LOADER))


def the(kind: str, documents: list[Any]) -> Any:
    (found,) = [document for document in documents if document["kind"] == kind]
    return found
