"""One installation of the chart in a namespace of its own, driven by the commands of docs/operate/kubernetes.md."""

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from ipaddress import ip_network
from pathlib import Path

from tests.harness.certificates import Authority
from tests.harness.releases import ROOT
from tests.pods.machine import SERVICES
from wheelsched.client import Client

CHART = "conf/helm/wheelsched"
REPOSITORY = "localhost/wheelsched"
IMAGE = f"{REPOSITORY}:test"
NODES = "-l app.kubernetes.io/component=node"
SMALL = {"requests": {"cpu": "10m", "memory": "64Mi"}}
VALUES = {"image": {"repository": REPOSITORY, "tag": "test"}, "resources": SMALL, "settings": {"cluster": {"group_count": 8}}}
VALUES["meshEncrypts"] = True  # unless a scenario gives a tlsSecret
BAD_SETTING = "--set backups.url=file:///tmp/backups,backups.keepSeconds=30d"


def wait_until(condition, timeout_s=400):
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition.__name__} was still false after {timeout_s} s"
        time.sleep(2)
    return result


def guide(heading):
    """Return the code blocks under a heading of the guide, with the test's image in place of the application's."""
    section = re.split(r"\n##+ ", (ROOT / "docs/operate/kubernetes.md").read_text().split(f"# {heading}\n")[1])[0]
    return re.findall(r"```\w+\n(.*?)```", with_test_image(section), re.S)


def with_test_image(text):
    return text.replace("registry.example.org/shop:1.4", IMAGE)


def on_machine(script):
    """Run a script as the cluster's root, in its namespaces."""
    subprocess.run(["nsenter", "--user", "--mount", "--net", "-t", os.environ["PODS_PID"], "sh", "-ec", script], check=True)


class Installation:
    def __init__(self, folder):
        self.folder = folder
        self.namespace = f"test-{secrets.token_hex(3)}"
        shutil.copytree(ROOT / CHART, folder / CHART)
        self.sh("kubectl create namespace wheelsched; kubectl label namespace wheelsched pod-security.kubernetes.io/enforce=restricted")

    def sh(self, script, *, given="", fails=False):
        """Run a script, with this namespace in place of the guide's. Return its output, or its errors if it is meant to fail."""
        script = re.sub(r"(?<=-n )wheelsched|(?<=namespace )wheelsched|wheelsched(?=\.svc)", self.namespace, script)
        environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
        command = ["bash", "-eo", "pipefail", "-c", script]
        done = subprocess.run(command, cwd=self.folder, env=environment, input=given, capture_output=True, text=True, timeout=1_000)
        assert bool(done.returncode) == fails, f"{script}\n{done.stdout}{done.stderr}"
        return done.stderr if fails else done.stdout

    def kubectl(self, arguments, **options):
        return self.sh(f"kubectl -n wheelsched {arguments}", **options)

    def get(self, what):
        return json.loads(self.kubectl(f"get {what} -o json"))

    def wheelsched(self, arguments):
        return self.kubectl(f"exec wheelsched-0 -- wheelsched {arguments}")

    def install(self, *, chart=CHART, **values):
        """Install as the guide says. The namespace and the image exist already, and the values go into a file.

        The clients here have no DNS, so a scenario with TLS gets its certificate from `create_tls_secret`.
        """
        (self.folder / "values.yaml").write_text(json.dumps(VALUES | values))
        script = re.sub(
            r"(?m)^(make|docker|openssl|kubectl create namespace|kubectl .* wheelsched-tls) (.*\\\n)*.*", "", guide("Install the chart")[0]
        )
        output = self.sh(re.sub(r"--set \S+", "-f values.yaml", script).replace(CHART, str(chart)))
        self.wait_healthy()
        return output

    def upgrade(self, options, **more):
        return self.sh(f"helm -n wheelsched upgrade wheelsched {CHART} --timeout 15m {options}", **more)

    def rejection(self, options):
        """Return why the hook rejects an upgrade, which must leave the nodes' pods, StatefulSet and ConfigMap as they were."""

        def state():
            return self.pod_ids(), self.get("configmap wheelsched"), self.get("statefulset wheelsched")["spec"]

        before = state()
        printed = self.upgrade(options, fails=True)
        assert "The upgrade was rejected" in printed, printed
        assert state() == before
        return self.kubectl("logs job/wheelsched-check")

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.get(f"pods {NODES}")["items"]}

    def container(self, pod):
        """Return the status of a pod's container, which is empty if it has none yet."""
        return json.loads(self.kubectl(f"get pod {pod} --ignore-not-found -o 'jsonpath={{.status.containerStatuses[0]}}'") or "{}")

    def wait_healthy(self):
        self.kubectl("rollout status statefulset wheelsched --timeout 10m")
        self.sh("until kubectl -n wheelsched exec wheelsched-0 -- wheelsched cluster status --may-stop wheelsched-0; do sleep 3; done")

    def issue_certificate(self, folder="."):
        """Write the files of `tlsSecret`, from a new CA. The clients have no DNS, so the certificate lists every Service's address."""
        folder = self.folder / folder
        folder.mkdir(exist_ok=True)
        authority = Authority(folder)
        names = ["wheelsched-0", "wheelsched-1", "wheelsched-2", "wheelsched-nodes", f"wheelsched.{self.namespace}.svc"]
        issued = authority.issue("tls", *(f"DNS:{name}" for name in names), *(f"IP:{address}" for address in ip_network(SERVICES)))
        shutil.copy(issued.cert_file, folder / "tls.crt")
        shutil.copy(authority.ca_file, folder / "ca.crt")

    def create_tls_secret(self, name, folder="."):
        self.issue_certificate(folder)
        self.kubectl(f"create secret generic {name} --from-file={folder}/{{tls.crt,tls.key,ca.crt}}")

    def client_environment(self):
        service = self.get("service wheelsched")["spec"]
        scheme = service["ports"][0]["appProtocol"]
        variables = {"WHEELSCHED_URL": f"{scheme}://{service['clusterIP']}:8080", "WHEELSCHED_TOKEN_FILE": f"{self.folder}/admin-token"}
        return variables | ({"WHEELSCHED_CA_FILE": f"{self.folder}/ca.crt"} if scheme == "https" else {})

    def client(self):
        variables = self.client_environment()
        token = (self.folder / "admin-token").read_text().strip()
        return Client(variables["WHEELSCHED_URL"], token=token, ca_file=variables.get("WHEELSCHED_CA_FILE"))

    def cluster(self):
        with self.client() as client:
            return json.loads(client.request("GET", "/v1/cluster"))

    def members(self):
        return [node for node in self.cluster()["nodes"] if node["state"] != "removed"]

    def remove(self):
        """Save the pods' logs in the test's folder, delete the namespace, and free the memory of its volumes."""
        print(self.kubectl("get pods"))
        self.sh("for pod in $(kubectl -n wheelsched get pods -o name); do kubectl -n wheelsched logs $pod &>${pod#*/}.log || true; done")
        self.kubectl("delete statefulsets,deployments,cronjobs,pods --all --now --wait=false")
        self.sh("kubectl delete namespace wheelsched --wait=false")
        self.kubectl("delete pods --all --now")
        for volume in self.get("persistentvolumes")["items"]:
            if volume["spec"].get("claimRef", {}).get("namespace") == self.namespace:
                on_machine(f"find {volume['spec']['local']['path']} -mindepth 1 -delete")
