"""The bootstep that connects a Celery worker's pool, revocations and `inspect scheduled` to wheelsched."""

from __future__ import annotations

import logging
import time
import weakref
from contextlib import suppress
from datetime import timedelta
from itertools import islice
from typing import Any, Final

from celery import Task, bootsteps, signals
from celery.backends.rpc import RPCBackend
from celery.worker import state
from celery.worker.consumer.mingle import Mingle
from celery.worker.control import Panel

from wheelsched.celery import messages
from wheelsched.celery.broker import Broker
from wheelsched.celery.compatibility import DRIVER, WORKER_NAMES, UnsupportedFeature, check_names
from wheelsched.celery.consumer import JobConsumer
from wheelsched.celery.execution import Execution
from wheelsched.celery.leases import Delivery
from wheelsched.celery.revocation import CancellationWatcher
from wheelsched.celery.routing import RPC_BACKEND
from wheelsched.core.names import valid_name

log = logging.getLogger("wheelsched.celery")

_SCHEDULED_MAX: Final = 1_000
_SCHEDULED_BYTES_MAX: Final = 400_000
# `revoke` cancels a running job too, but must not terminate its task. Its broadcast has this long to arrive and say so.
_REVOKE_GRACE_S: Final = 2.0

check_names(WORKER_NAMES)
# A new worker asks the others for their revocations, which cover the tasks of a chain that have not been sent yet.
Mingle.compatible_transports.add(DRIVER)


class WheelschedStep(bootsteps.StartStopStep):
    """Starts after Celery has made its task consumer, and again whenever Celery restarts that."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        if isinstance(consumer.app.backend, RPCBackend):
            raise UnsupportedFeature(RPC_BACKEND)
        self._pool = consumer.pool
        self._broker: Broker = consumer.conninfo.transport.broker
        self._consumers: list[JobConsumer] = []  # The last is current. The tasks of earlier ones may still be running.
        self._executions: weakref.WeakValueDictionary[Delivery, Execution] = weakref.WeakValueDictionary()
        self._watcher: CancellationWatcher | None = None
        self._timer: Any = None
        self._pool_apply_async, self._pool.apply_async = self._pool.apply_async, self._apply_async
        consumer.wheelsched = self

    def start(self, consumer: Any) -> None:
        jobs: JobConsumer = consumer.task_consumer.channel.jobs
        jobs.worker, jobs.before_delivery = consumer.hostname, _note_revocation
        jobs.own_strategies = {name for name, task in consumer.app.tasks.items() if task.Strategy != Task.Strategy}
        self._consumers = [*(earlier for earlier in self._consumers if earlier is not jobs and earlier.leases.deliveries()), jobs]
        self._watcher = CancellationWatcher(self._broker, lambda: jobs.queues)
        self._watcher.start()
        self._timer = consumer.timer.call_repeatedly(1.0, self._revoke_cancelled)

    def stop(self, consumer: Any) -> None:
        """Give prefetched tasks to other workers, without waiting for the running ones to end."""
        if self._watcher is not None:
            self._watcher.stop()
            self._timer.cancel()
            self._watcher = None
            jobs = self._consumers[-1]
            for queue in jobs.queues:
                jobs.cancel(queue)
            jobs.release_waiting()

    def shutdown(self, consumer: Any) -> None:
        """Settle the tasks that the pool did not finish, and send the last outcomes."""
        self.stop(consumer)
        for jobs in self._consumers:
            for delivery in jobs.leases.deliveries():
                if (execution := self._executions.get(delivery)) is not None:
                    execution.interrupt()
                else:
                    jobs.leases.abandon(delivery)
            jobs.leases.flush()

    def _apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        options |= {"args": args, "kwargs": kwargs}
        request = getattr(options.get("accept_callback"), "__self__", None)
        message = getattr(request, "message", None)
        if not isinstance(message, messages.Message) or message.delivery is None:  # A broadcast task has no job.
            return self._pool_apply_async(target, **options)
        delivery: Delivery = message.delivery
        execution = self._executions[delivery] = Execution(request, delivery, message.channel.jobs, self._broker, options)
        return execution.submit(self._pool, self._pool_apply_async, target)

    def _revoke_cancelled(self) -> None:
        """Revoke the tasks whose jobs were cancelled in the console or through the API, and terminate those that are running."""
        for delivery in [delivery for jobs in self._consumers for delivery in jobs.leases.deliveries()]:
            if delivery.cancel_seen_s is None or time.monotonic() - delivery.cancel_seen_s < _REVOKE_GRACE_S:
                continue
            execution = self._executions.get(delivery)
            task_id = delivery.message.task_id if execution is None else execution.request.id
            if task_id is not None and task_id not in state.revoked:
                state.revoked.add(task_id)
                if execution is not None and delivery.may_be_running:
                    log.info("Terminating task %s, because its job was cancelled", execution.request.humaninfo())
                    with suppress(NotImplementedError):  # A thread cannot be terminated.
                        execution.request.terminate(self._pool)

    def scheduled(self, accept: Any) -> list[dict[str, Any]]:
        """Return the first delayed tasks in this worker's queues, in the form of `inspect scheduled`."""
        found: list[tuple[Any, str]] = []
        for queue in self._consumers[-1].queues:
            jobs = self._broker.quick_client.jobs.iterate(queue=valid_name(queue), status=("SCHEDULED", "RETRYING"))
            found += [(job, queue) for job in islice(jobs, _SCHEDULED_MAX)]
        entries, size = [], 0
        for job, queue in sorted(found, key=lambda item: item[0].next_attempt_at or item[0].fire_at)[:_SCHEDULED_MAX]:
            if (entry := self._describe_scheduled(job, queue, accept)) is not None:
                # The reply is one broadcast, whose size is limited.
                if (size := size + len(repr(entry))) > _SCHEDULED_BYTES_MAX:
                    break
                entries.append(entry)
        return entries

    def _describe_scheduled(self, job: Any, queue: str, accept: Any) -> dict[str, Any] | None:
        task_id, args, kwargs, delivery_info = job.job_key, [], {}, {}
        eta = job.next_attempt_at or job.fire_at
        if job.payload_ref is None:  # A listing does not include blobs.
            try:
                message = messages.from_job(job, queue, None)
            except ValueError:
                return None
            message.accept, task_id, eta = accept, message.task_id or task_id, message.staged_until or eta
            if (own_eta := message.eta) is not None and abs(own_eta - eta) < timedelta(milliseconds=1):
                eta = own_eta  # The node has rounded it up.
            delivery_info = message.delivery_info | {"priority": message.properties.get("priority"), "redelivered": False}
            with suppress(Exception):  # The task is listed even if this worker cannot decode its arguments.
                body = message.decode()
                args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
        name = job.labels.get("task") or (message.headers.get("task") if job.payload_ref is None else None)
        request = {"id": task_id, "name": name, "args": args, "kwargs": kwargs, "type": name, "hostname": self._consumers[-1].worker}
        request |= {"time_start": None, "acknowledged": False, "delivery_info": delivery_info, "worker_pid": None}
        return {"eta": eta.isoformat(), "priority": 6, "request": request}


def _note_revocation(delivery: Delivery) -> None:
    if job_key := delivery.job.labels.get("revoked"):
        state.revoked.add(delivery.message.headers.get("id", job_key))


def _clear_eta(request: Any, **_: Any) -> None:
    """Keep Celery from delaying a task that the node has found due. It would prefetch more meanwhile, and ignore "Run now"."""
    if isinstance(request.message, messages.Message) and request.message.delivery is not None:
        request._eta = None


def _scheduled(panel: Any, **options: Any) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = _scheduled_in_memory(panel, **options)
    if (step := getattr(panel.consumer, "wheelsched", None)) is not None:
        entries += step.scheduled(panel.consumer.task_consumer.accept)
    return entries


signals.task_received.connect(_clear_eta)
_scheduled_in_memory = Panel.data["scheduled"]
Panel.data["scheduled"] = Panel.data["dump_schedule"] = _scheduled
