"""The job that hooks and `current_job` see while a batch handler has several jobs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from wheelsched.client import NewJob
from wheelsched.worker.attempt.current import local_claim, local_job
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import Fatal


class NotShared(Fatal):
    """Code has asked a stand-in for a value on which its jobs differ. A retry in another batch would fail in the same way."""

    def __init__(self, what: str) -> None:
        super().__init__(f"the jobs of this batch differ in {what}; read it from each job that the handler receives")


class _SharedLabels(Mapping[str, str]):
    def __init__(self, jobs: Sequence[Job]) -> None:
        self._jobs = jobs

    def __getitem__(self, name: str) -> str:
        if len({job.labels.get(name) for job in self._jobs}) > 1:
            raise NotShared(f"the label {name!r}")
        return self._jobs[0].labels[name]

    def __iter__(self) -> Iterator[str]:
        return iter({name: None for job in self._jobs for name in job.labels})

    def __len__(self) -> int:
        return len(list(iter(self)))


class StandIn(Job):
    """Has the batch's own id and attempt. The jobs share its `state` and whatever they `own`."""

    __slots__ = ("_labels",)

    def __init__(self, jobs: Sequence[Job]) -> None:
        claimed = local_claim(NewJob(jobs[0].queue))
        super().__init__(replace(claimed, job_id=claimed.job_id.replace("job_", "batch_")), signs := local_job(claimed)._signs)
        self._labels, state = _SharedLabels(jobs), self.state
        signs.is_batched, signs.owned = True, []
        signs.deadline_ms = min((job._signs.deadline_ms for job in jobs if job._signs.deadline_ms is not None), default=None)
        for job in jobs:
            job._state, job._signs.owned = state, signs.owned

    @property
    def idempotency_key(self) -> str:
        raise NotShared("their idempotency_key")

    @property
    def labels(self) -> Mapping[str, str]:
        return self._labels
