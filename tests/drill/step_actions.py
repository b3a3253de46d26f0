"""The action that interrupts steps whose effects are not idempotent."""

from __future__ import annotations

import sys

from tests.drill.actions import Scene, action
from tests.drill.deployment import RETRY
from tests.drill.processes import Process


@action("workers")
def deploy_during_a_newsletter(scene: Scene) -> bool:
    """Deploy during steps that are not idempotent."""
    deployment, key = scene.deployment, f"newsletter-{scene.rng.getrandbits(64)}"
    steps, since = [f"mail-{number}" for number in range(18)], deployment.record.count()
    command = (sys.executable, "-P", "-m", "wheelsched.worker", "tests.drill.programs.newsletter_worker:app")
    worker = Process("newsletter", command, deployment.python_workers[0].environment, deployment.folder)
    try:
        deployment.start(worker)
        job_id = deployment.insist(lambda: deployment.acme.jobs.create("newsletters", steps, retry=RETRY, idempotency_key=key)).job_id
        has_struck = scene.see(since, kind="effect", job=job_id, step=scene.rng.choice(steps[2:5]))
        worker.stop()
        deployment.start(worker)
        deployment.wait("the newsletter ends", lambda: deployment.insist(lambda: deployment.acme.jobs.get(job_id)).finished_at, pause_s=0.5)
        deployment.record.add("effects_due", job=job_id, steps=steps)
        worker.stop()
    finally:
        worker.kill()
    return has_struck is not None
