"""The actions that disturb the batch handlers of both SDKs."""

from __future__ import annotations

from typing import Any, Final

from tests.drill.actions import Scene, action
from tests.drill.trials import PYTHON_WORKER, TYPESCRIPT_WORKER, running_trial

# Above the payload limit, a result is stored as a blob.
_LARGE: Final = 70_000
_SCRIPTS: Final[list[dict[str, Any]]] = [
    *[{}] * 40,
    *[{"fail": "once"}, {"fail": "fatal"}, {"fail": "whole call"}] * 3,
    {"padding": _LARGE},
]


def disturb_batches(scene: Scene, name: str, command: tuple[str, ...]) -> bool:
    """Run jobs of which some fail alone and some fail their whole call. Meanwhile, deploy the worker once and kill it once."""
    with running_trial(scene, name, command) as trial:
        scripts = [script | {"value": number} for number, script in enumerate(scene.rng.sample(_SCRIPTS, len(_SCRIPTS)))]
        since, job_ids = trial.record.count(), trial.create_many([trial.new(script, task="batched") for script in scripts])
        for end in (trial.worker.stop, trial.worker.kill):
            started = trial.record.count()
            trial.start_worker()
            scene.see(started, kind="batch", queue=trial.queue)
            end()
        trial.start_worker()
        for job_id, script in zip(job_ids, scripts, strict=True):
            job, is_bad = trial.wait_for(job_id), script.get("fail") in ("fatal", "whole call")
            trial.check("a job of a batch got another's outcome", job_id, expected="DEAD" if is_bad else "SUCCEEDED", found=job.status)
            if job.status == "SUCCEEDED":
                value, padding = trial.insist(lambda job_id=job_id: trial.jobs.wait(job_id)).result
                expected = [script["value"], script.get("padding", 0)]
                trial.check("a job of a batch got another's result", job_id, expected=expected, found=[value, len(padding)])
    return any(event.kind == "batch" and event.queue == trial.queue and len(event.runs) > 1 for event in trial.record.events(since))


@action("options")
def disturb_python_batches(scene: Scene) -> bool:
    """Fail, deploy and kill a Python batch handler."""
    return disturb_batches(scene, "batches", PYTHON_WORKER)


@action("options")
def disturb_typescript_batches(scene: Scene) -> bool:
    """Fail, deploy and kill a TypeScript batch handler."""
    return disturb_batches(scene, "ts-batches", TYPESCRIPT_WORKER)
