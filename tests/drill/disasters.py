"""The actions that replace the whole cluster: restores and a forced promotion. They follow the manual.

They run one at a time after the other actions, once the customers have gone. Each sets up its own work, lets the workers run it,
and then takes the cluster back to before that. The workers keep running throughout.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from examples.billing import refunds
from tests.drill.actions import Scene
from tests.drill.deployment import PRICES, RETRY, TIMEOUT_S, Deployment, Stuck
from tests.harness.releases import ROOT
from wheelsched.core.ids import PARTITION_COUNT, schedule_partition
from wheelsched.core.instants import format_instant, parse_instant

# The queues in which the work of a disaster begins.
_FIRST_QUEUES: Final = ("months", "invoices", "reserve")
_STANDBY: Final = ("s1", "s2", "s3")


def restore_to_a_time(scene: Scene) -> None:
    """Restore to a time."""
    deployment, record = scene.deployment, scene.deployment.record
    start_work = _prepare_work(scene, 1990)
    for customer in range(1, len(PRICES) + 1):
        refunds.request(refunds.Refund(reference := scene.operator.new_reference("late-refund"), customer, 500))
        record.expect(reference, ["reservations", "transfers", "mail"], ["reservations", "escalations"])
    deployment.wait(
        "the refunds are relayed", lambda: len(scene.operator.jobs(deployment.acme, queue="reserve", status="QUEUED")) >= len(PRICES)
    )
    at_ms = time.time_ns() // 1_000_000
    scene.pause(0.1, 0.5)
    start_work()
    scene.operator.settle()
    dropped = scene.operator.remind(delay_s=86_400)
    _wait_for_backup(deployment)
    deployment.cluster.kill()
    _restore(deployment, "--at", format_instant(at_ms))

    def listed(pattern: str) -> list[str]:
        return [job_id for path in deployment.cluster.folder.glob(f"n1/later-jobs/{pattern}") for job_id in path.read_text().split()]

    if paid := listed("*/acme/refunds.txt"):  # the bank takes no idempotency key
        token = ("--token-file", str(deployment.folder / "admin-token"))
        _command(deployment, "jobs", "cancel", "--tenant", "acme", "--url", deployment.cluster.nodes["n1"].url, *token, *paid)
    if dropped.job_id in listed("created-unfinished/*/*"):
        record.add("waived", reference=record.find(0, kind="expected", job=dropped.job_id).reference)
    _release(deployment)
    start_work()


def restore_after_a_crash(scene: Scene) -> None:
    """Restore after a crash that left the groups' backups out of step."""
    deployment = scene.deployment
    start_work = _prepare_work(scene, 1991, month_count=6)
    _wait_for_backup(deployment)
    timeline = deployment.folder / "backups" / f"timeline-{_get(deployment, '/v1/backups/continuous')['timeline']}"
    group_count = deployment.cluster.group_count
    ahead = schedule_partition("acme", "months.start") * group_count // PARTITION_COUNT
    late = [timeline / f"heads/{group:03}" for group in range(group_count) if group != ahead]
    heads = {(head := max(folder.glob("*[0-9a-f]"))): head.read_bytes() for folder in late}
    # Each monthly run creates its fan-out in some group, and then succeeds. The invoices still wait.
    deployment.insist(lambda: deployment.acme.queues.resume("months"))
    deployment.wait(
        "the monthly runs have finished",
        lambda: not any(scene.operator.jobs(deployment.acme, queue="months", status=status) for status in ("QUEUED", "RUNNING")),
        pause_s=0.5,
    )
    _wait_for_backup(deployment)
    deployment.cluster.kill()
    for head, content in heads.items():  # as if these groups' uploads had failed since then
        shutil.rmtree(head.parent)
        head.parent.mkdir()
        head.write_bytes(content)
    _restore(deployment, "--timeline", timeline.name.removeprefix("timeline-"))
    _release(deployment)
    start_work()


def force_a_promotion(scene: Scene) -> None:
    """Force the promotion of a standby region that is behind."""
    deployment, cluster = scene.deployment, scene.deployment.cluster
    start_work, active = _prepare_work(scene, 1992), cluster.names
    for name in _STANDBY:
        cluster.add(name).release = cluster.nodes["n1"].release
    cluster.write_file(deployment.node_settings)
    for name in _STANDBY:
        _post(deployment, "/v1/cluster/nodes", {**cluster.member(name), "standby": True})
        cluster.nodes[name].spawn()

    def have_caught_up() -> bool:
        state = _get(deployment, "/v1/cluster")
        return state["settled"] and all(node["up"] and node["holds"] >= cluster.group_count for node in state["nodes"])

    deployment.wait("the standby nodes have all groups", have_caught_up, pause_s=0.5)
    scene.pause(2, 3)
    for name in _STANDBY:
        cluster.nodes[name].kill()
    cluster.names = active
    start_work()
    scene.operator.settle()
    cluster.kill()
    deployment.record.add("rewound")
    deployment.move_to(_STANDBY)
    for name in _STANDBY:
        cluster.nodes[name].spawn()
    token = ("--token-file", str(deployment.folder / "admin-token"))
    deployment.wait("the standby nodes run", lambda: all(cluster.ask(name, "/livez") for name in _STANDBY), pause_s=0.5)
    promote = ("cluster", "promote", "--force", "--url", cluster.nodes["s1"].url, *token)
    deployment.wait("the promotion is accepted", lambda: _command(deployment, *promote, may_fail=True), pause_s=1)
    deployment.wait_for_nodes()
    start_work()


def _prepare_work(scene: Scene, year: int, month_count: int = 2) -> Callable[[], None]:
    """Enqueue payments in paused queues: monthly runs, a flow and a distant job. Return a function that sets them all going."""
    deployment, client = scene.deployment, scene.deployment.acme
    for queue in _FIRST_QUEUES:
        deployment.insist(lambda queue=queue: client.queues.pause(queue))
    for _ in range(month_count):
        scene.operator.start_month("acme")

    def invoice(customer: int) -> dict[str, Any]:
        deployment.record.expect(f"invoice-{year}-01-{customer}", ["charges", "documents", "mail", "webhooks"])
        payload = {"task": "invoice", "args": [customer, f"{year}-01-01", PRICES[customer - 1]], "kwargs": {}}
        return {"queue": "invoices", "payload": payload, "retry": RETRY, "timeout_s": TIMEOUT_S}

    tasks = {"a": invoice(1), "b": invoice(2), "c": invoice(3) | {"after": ["a"]}, "d": invoice(4) | {"after": ["b"]}}
    deployment.insist(lambda: client.jobs.create("instalments", tasks=tasks, idempotency_key=f"instalments-{year}"))
    distant = deployment.insist(lambda: client.jobs.create(**invoice(5), delay_s=86_400, idempotency_key=f"distant-{year}"))

    def start_work() -> None:
        if deployment.insist(lambda: deployment.acme.jobs.get(distant.job_id)).status == "SCHEDULED":
            deployment.record.add("run_now", job=distant.job_id)
            deployment.insist(lambda: deployment.acme.jobs.run(distant.job_id))
        for queue in _FIRST_QUEUES:
            deployment.insist(lambda queue=queue: deployment.acme.queues.resume(queue))

    _wait_for_backup(deployment)
    return start_work


def _wait_for_backup(deployment: Deployment) -> None:
    now_ms = time.time_ns() // 1_000_000

    def is_covered() -> bool:
        until = _get(deployment, "/v1/backups/continuous")["restorable_until"]
        return until is not None and parse_instant(until) > now_ms

    deployment.wait("the backup covers the present", is_covered, pause_s=0.5)


def _restore(deployment: Deployment, *options: str) -> None:
    """Replace the data of the stopped nodes, and start them on hold."""
    cluster = deployment.cluster
    deployment.record.add("rewound")
    for node in cluster.nodes.values():
        shutil.rmtree(node.data_dir)
    _command(deployment, "restore", str(deployment.folder / "backups"), "-c", str(cluster.file), "--hold", *options)
    for node in cluster.nodes.values():
        node.spawn()
    deployment.wait("the restored nodes run", lambda: all(cluster.ask(name, "/livez") for name in cluster.names), pause_s=0.5)
    deployment.wait("all groups are led", lambda: all(group["leader"] for group in _get(deployment, "/v1/cluster")["groups"]), pause_s=0.5)


def _release(deployment: Deployment) -> None:
    _post(deployment, "/v1/hold:release", {})
    deployment.wait_for_nodes()


def _command(deployment: Deployment, *arguments: str, may_fail: bool = False) -> bool:
    """Run the command line of the nodes' release, and return whether it succeeded."""
    node = deployment.cluster.nodes[deployment.cluster.names[0]]
    environment = os.environ | {"PYTHONPATH": str(node.release or ROOT), "WHEELSCHED_CA_FILE": deployment.authority.ca_file}
    environment |= {f"WHEELSCHED_{name.upper().replace('.', '__')}": str(file) for name, file in node.settings.items() if ".tls." in name}
    with (deployment.folder / "commands.log").open("a") as log:
        code = subprocess.call([sys.executable, "-P", "-m", "wheelsched.cli", *arguments], env=environment, stdout=log, stderr=log)
    if code and not may_fail:
        raise Stuck(f"wheelsched {arguments[0]} failed; see {log.name}")
    return not code


def _get(deployment: Deployment, path: str) -> Any:
    return json.loads(deployment.insist(lambda: deployment.admin.request("GET", path)))


def _post(deployment: Deployment, path: str, body: dict[str, Any]) -> None:
    deployment.insist(lambda: deployment.admin.request("POST", path, json.dumps(body).encode()))


DISASTERS: Final = {action.__name__: action for action in (restore_to_a_time, restore_after_a_crash, force_a_promotion)}
