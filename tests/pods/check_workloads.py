"""What runs beside the nodes: a crontab, customised workers, the check and the Compose file's services."""

import json
import re
import shlex
import shutil
from pathlib import Path

import yaml

from tests.harness.releases import RELEASES, ROOT, release_tree
from tests.pods.installation import CHART, IMAGE, REPOSITORY, guide, wait_until, with_test_image
from tests.pods.ledger import under_load


def test_a_long_crontab_command_survives_a_rollout(pods):
    pods.create_tls_secret("wheelsched-tls")
    pods.install(replicas=1, tlsSecret="wheelsched-tls")
    (pods.folder / "shop.cron").write_text("* * * * * touch /tmp/started; until [ -e /tmp/finish ]; do sleep 1; done; sleep 45\n")
    pods.sh(*guide("Run a crontab"))
    deployment = with_test_image((ROOT / "conf/crontab/deployment.yaml").read_text()).replace("wheelsched.svc", f"{pods.namespace}.svc")
    pods.kubectl("apply -f -", given=deployment)
    pods.kubectl("rollout status deployment shop-cron")
    names = pods.kubectl("get pods -l app=shop-cron -o name").split()
    (busy,) = wait_until(lambda: [name for name in names if "started" in pods.kubectl(f"exec {name} -- ls /tmp")])
    with pods.client() as client:
        (job,) = client.jobs.list(queue="shop", status="RUNNING")
        pods.kubectl("rollout restart deployment shop-cron")
        wait_until(lambda: "deletionTimestamp" in pods.get(busy)["metadata"])
        pods.kubectl(f"exec {busy} -- touch /tmp/finish")  # the command now outlasts the default grace period of 30 s
        pods.kubectl(f"wait {busy} --for=delete --timeout 5m")
        assert client.jobs.get(job.job_id).status == "SUCCEEDED"


def test_customised_pods_run_under_another_user_id(pods):
    values = yaml.safe_load(*guide("Customise the pods"))
    # OpenShift would assign such ids. The image has no user with this one, and its group is root.
    values["allPods"]["podSpec"]["securityContext"] = {"runAsUser": 43210, "fsGroup": 43210}
    values["workers"]["mailer"] |= {"app": "tasks:app", "replicas": 0}
    pods.kubectl("create priorityclass important --value 1000")
    pods.kubectl("create serviceaccount mailer")
    pods.kubectl(f"create configmap templates --from-file={ROOT}/conf/compose/tasks.py")
    pods.kubectl("create secret generic smtp --from-literal=PYTHONPATH=/templates")
    pods.install(**values)
    pods.wheelsched("tokens create mailer --scope work > token")
    pods.kubectl("create secret generic mailer --from-file=token")
    before = pods.pod_ids()
    with under_load(pods), pods.client() as client:
        pods.upgrade("--reuse-values --set workers.mailer.replicas=1 --wait")
        job = client.jobs.create("greetings", "Ada")
        assert client.jobs.wait(job.job_id, timeout_s=120).result == "hello, Ada"
    assert pods.pod_ids() == before
    for pod in ("wheelsched-0", "deployment/wheelsched-mailer"):
        assert pods.kubectl(f"exec {pod} -- id").startswith("uid=43210 gid=0(root)")
    assert pods.get("pod wheelsched-0")["spec"]["priority"] == 1000
    assert pods.get("pods -l app.kubernetes.io/component=worker-mailer")["items"][0]["spec"]["serviceAccountName"] == "mailer"


def test_the_check_runs_in_both_images_with_the_previous_charts_values(pods):
    chart = release_tree(RELEASES[-1]) / CHART
    pods.install(chart=chart, replicas=1, image={"repository": REPOSITORY, "tag": "previous"})
    (pods.folder / "urls").write_text("json://127.0.0.1:1\n")  # a healthy cluster sends nothing
    pods.sh("kubectl -n wheelsched exec wheelsched-0 -- " + guide("Notifications")[0])
    for tag in ("previous", "test"):
        pods.upgrade(f"--reuse-values --set check.enabled=true,check.secret=check,check.schedule=@yearly,image.tag={tag}")
        pods.wait_healthy()
        assert "--overdue" in pods.kubectl(f"create job {tag} --from=cronjob/wheelsched-check -o json")
        pods.kubectl(f"wait job/{tag} --for=condition=Complete --timeout 3m")


def pod_for(name, service):
    """Translate a service of the Compose file. Its files come from the Secret `files`."""
    mounts = [{"name": "tmp", "mountPath": path} for path in service["tmpfs"]]
    mounts += [{"name": "files", "subPath": each["source"], "mountPath": f"/run/secrets/{each['source']}"} for each in service["secrets"]]
    for each in service["volumes"]:
        source = {"name": "files", "subPath": Path(each["source"]).name} if each["type"] == "bind" else {"name": each["source"]}
        mounts.append(source | {"mountPath": each["target"]})
    restricted = {"runAsNonRoot": True, "allowPrivilegeEscalation": False, "seccompProfile": {"type": "RuntimeDefault"}}
    container = {
        "name": name,
        "image": service["image"],
        "args": service.get("command"),
        "workingDir": service.get("working_dir"),
        "env": [{"name": variable, "value": value} for variable, value in service["environment"].items()],
        "volumeMounts": mounts,
        "securityContext": restricted | {"readOnlyRootFilesystem": service["read_only"], "capabilities": {"drop": service["cap_drop"]}},
    }
    if "healthcheck" in service:
        container["readinessProbe"] = {"exec": {"command": service["healthcheck"]["test"][1:]}, "timeoutSeconds": 10}
    volumes = [{"name": "tmp", "emptyDir": {}}, {"name": "data", "emptyDir": {}}, {"name": "files", "secret": {"secretName": "files"}}]
    spec = {"containers": [container], "volumes": volumes}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"service": name}}, "spec": spec}


def test_the_compose_file_is_valid_and_its_commands_run_a_job(pods):
    shutil.copytree(ROOT / "conf/compose", pods.folder, dirs_exist_ok=True)
    pods.sh("wheelsched tokens new > admin-token")
    services = json.loads(pods.sh(f"WHEELSCHED_IMAGE={IMAGE} docker-compose config --format json"))["services"]
    pods.kubectl("create secret generic files --from-file=admin-token --from-file=tasks.py")
    for name in ("node", "worker"):
        pods.kubectl("create -f -", given=json.dumps(pod_for(name, services[name])))
        pods.kubectl(f"expose pod {name} --port 8080")
        pods.kubectl(f"wait pod/{name} --for=condition=Ready --timeout 3m")
    create, show = re.findall("docker compose exec node (.*)", *guide("Docker Compose"))
    pods.kubectl(f"exec node -- {create}")
    wait_until(lambda: "SUCCEEDED" in pods.kubectl(f"exec node -- {show}"))
    health_check = shlex.join(services["node"]["healthcheck"]["test"][1:])
    assert "Connection refused" in pods.kubectl(f"exec worker -- {health_check}", fails=True), "it must fail where no node runs"
