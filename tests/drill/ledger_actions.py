"""The action that disturbs a ledger under `ordered_keys` and `fair_keys`."""

from __future__ import annotations

import sys
from typing import Final

from tests.drill.actions import Scene, action, kill_a_node
from tests.drill.processes import Process
from wheelsched.client import NewJob, RetryPolicy

ACCOUNT_COUNT, ENTRY_COUNT = 6, 20
_RETRY: Final = RetryPolicy(max_attempts=50, initial_backoff_s=0.3, max_backoff_s=1)


@action("nodes")
def deploy_and_fail_over_during_a_ledger(scene: Scene) -> bool:
    """Deploy and kill a node while a ledger is applied."""
    deployment, suffix = scene.deployment, scene.rng.getrandbits(32)
    deployment.insist(lambda: deployment.acme.queues.put("ledger", ordered_keys=True, fair_keys=True))
    accounts, since = [f"account-{number}-{suffix}" for number in range(ACCOUNT_COUNT)], deployment.record.count()
    entries = [
        NewJob("ledger", number, job_key=account, retry=_RETRY, idempotency_key=f"{account}-{number}")
        for account in accounts
        for number in range(ENTRY_COUNT)
    ]
    command = (sys.executable, "-P", "-m", "wheelsched.worker", "tests.drill.programs.ledger_worker:app")
    worker = Process("ledger", command, deployment.python_workers[0].environment, deployment.folder)
    try:
        jobs = deployment.insist(lambda: deployment.acme.jobs.create_many(entries))
        deployment.start(worker)
        for number, end in ((2, worker.stop), (6, worker.kill)):
            scene.see(since, kind="entry_started", number=number)
            end()
            deployment.start(worker)
        has_struck = scene.see(since, kind="entry_started", number=10)
        kill_a_node(scene)
        for job in jobs:
            deployment.wait(
                "the ledger ends", lambda job=job: deployment.insist(lambda: deployment.acme.jobs.get(job.job_id)).finished_at, pause_s=0.5
            )
        for account in accounts:
            deployment.record.add("entries_due", account=account, count=ENTRY_COUNT)
        worker.stop()
    finally:
        worker.kill()
    return has_struck is not None
