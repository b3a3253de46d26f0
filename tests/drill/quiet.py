"""The drill's last phase: the application is gone, and single jobs must start without the traffic that could repair a stall."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tests.drill.deployment import Deployment
from tests.harness.brief_pauses import run_job_after_pause

_QUEUE: Final = "nightly"
# A job that has not started by then counts as stalled, however slow the machine is.
_PATIENCE_S: Final = 90


def limit_idle_queue(deployment: Deployment, queue: str = _QUEUE) -> None:
    deployment.insist(lambda: deployment.acme.queues.put(queue, max_concurrency=1))


def run_quiet_phase(deployment: Deployment) -> None:
    """Run a job in the limited queue that was idle through all faults. Then run one through each node, after a pause of the others."""
    deployment.record.add("action", name="Run single jobs in a quiet cluster")
    for process in deployment.processes:
        process.kill()
    names = deployment.cluster.names
    _run_one_job(deployment, _QUEUE, names[0], paused=())
    for name in names:
        queue = f"{_QUEUE}-{name}"  # a new one, so that no node has a share of its limit yet
        limit_idle_queue(deployment, queue)
        _run_one_job(deployment, queue, name, paused=[other for other in names if other != name])


def _run_one_job(deployment: Deployment, queue: str, through: str, paused: Sequence[str]) -> None:
    deployment.wait_for_nodes()
    nodes = deployment.cluster.nodes
    job = deployment.insist(lambda: deployment.acme.jobs.create(queue, idempotency_key=queue))
    with deployment.client(nodes[through].url, tenant="acme") as worker:
        if run_job_after_pause(worker, queue, [nodes[name] for name in paused], _PATIENCE_S) is None:
            deployment.record.add("stalled", job=job.job_id, queue=queue)
