"""Decides whether a job's content is hidden from a token. Responses and searches share this.

A private queue's content is hidden from tokens without the `operate` scope. A flow's is also hidden from tokens that lack a task's queue.
"""

from __future__ import annotations

from collections.abc import Callable

from wheelsched.model.flows import decode_graph
from wheelsched.model.rows import JobSpec, JobState
from wheelsched.model.tenants import covers
from wheelsched.scheduler.ready.queue_registry import QueueRegistry


def has_task_outside(token_queues: tuple[str, ...] | None, spec: JobSpec) -> bool:
    """Return whether a job is a flow with a task in a queue that a token with these queues may not access."""
    if token_queues is None or not spec.graph:
        return False
    return not all(covers(token_queues, task.queue) for task in decode_graph(spec.graph).tasks)


class ContentPrivacy:
    """Applies this node's copy of the queues' `private` setting. `flow_spec_of` returns the spec of a task's flow, if it is available."""

    def __init__(self, queues: QueueRegistry, flow_spec_of: Callable[[JobState], JobSpec | None]) -> None:
        self._queues = queues
        self._flow_spec_of = flow_spec_of

    def is_private(self, tenant: str, name: str, spec: JobSpec | None = None) -> bool:
        """Return whether a job in the queue `name` is private.

        A job is private if its queue is. A flow (a job made of several tasks, which `spec` lists) is also private if the queue of any task
        is, because the flow passes its payload to its tasks and quotes their errors.
        """
        if (queue := self._queues.get(tenant, name)) is not None and queue.settings.private:
            return True
        tasks = decode_graph(spec.graph).tasks if spec is not None and spec.graph else ()
        return any(self.is_private(tenant, task.queue) for task in tasks)

    def inherits_private_payload(self, job: JobState) -> bool:
        """Return whether a job is a task that has its payload from a private flow."""
        run = job.run
        if run is None or not isinstance(run.payload_queue, str) or not run.payload_queue:
            return False
        if (spec := self._flow_spec_of(job)) is None:  # assume that any private queue may belong to one of the flow's tasks
            return self.has_private_queue(job.tenant)
        return self.is_private(job.tenant, run.payload_queue, spec)

    def has_private_queue(self, tenant: str) -> bool:
        return any(queue.settings.private for queue in self._queues.of_tenant(tenant))
