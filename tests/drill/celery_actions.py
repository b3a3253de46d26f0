"""The actions that concern only the Celery application."""

from __future__ import annotations

import signal
import sys
from contextlib import suppress

from tests.drill.actions import Scene, action
from tests.drill.processes import Process
from wheelsched.client import NewJob
from wheelsched.core.errors import WheelschedError


@action("workers")
def deploy_in_a_celery_burst(scene: Scene) -> bool:
    """Deploy a Celery worker while it starts a backlog."""
    deployment, worker = scene.deployment, scene.deployment.celery
    with worker.lock:
        worker.stop()
        scene.pause(8, 10)
        for _ in range(4):
            since = deployment.record.count()
            deployment.start(worker)
            has_struck = scene.see(since, kind="started", queue="celery")
            worker.stop()
        deployment.start(worker)
    return has_struck is not None


@action("nodes")
def freeze_nodes_under_celery(scene: Scene) -> None:
    """Freeze each node under Celery's timeouts."""
    deployment = scene.deployment
    command = (sys.executable, "-P", "-m", "tests.drill.programs.impatient_producer")
    with deployment.celery.lock:  # Freezing the worker too would use up its tasks' time limits.
        producer = Process("impatient-producer", command, deployment.celery.environment, deployment.folder)
        try:
            deployment.start(producer)
            for node in reversed(deployment.cluster.nodes.values()):  # Clients move the other way, so each freeze meets different ones.
                ticks = [NewJob("celery", labels={"task": "tick"}, delay_s=number / 6) for number in range(60)]
                with suppress(WheelschedError):  # An operator may have lowered a quota.
                    deployment.globex.jobs.create_many(ticks)
                scene.pause(1, 2)
                node.signal(signal.SIGSTOP)
                try:
                    scene.pause(13, 14)
                finally:
                    node.signal(signal.SIGCONT)
                deployment.wait_for_nodes()
            producer.stop()
        finally:
            producer.kill()
        unfinished = {"queue": "celery", "labels": {"task": "tick"}, "status": ["SCHEDULED", "QUEUED", "RUNNING", "RETRYING"]}
        deployment.wait(
            "the timed tasks end", lambda: not deployment.insist(lambda: deployment.globex.jobs.list(**unfinished)).items, pause_s=0.5
        )
