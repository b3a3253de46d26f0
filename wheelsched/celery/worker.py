"""The bootstep that connects a Celery worker's pool, revocations and `inspect scheduled` to wheelsched."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import Any, Final

from celery import Task, bootsteps, signals
from celery.backends.rpc import RPCBackend
from celery.worker import state, strategy
from celery.worker.consumer.connection import Connection
from celery.worker.consumer.control import Control
from celery.worker.consumer.mingle import Mingle
from celery.worker.control import Panel
from kombu.exceptions import OperationalError
from kombu.utils.url import maybe_sanitize_url

from wheelsched.celery import messages, redrives
from wheelsched.celery.broker import Broker
from wheelsched.celery.compatibility import DRIVER, WORKER_NAMES, UnsupportedFeature, check_names
from wheelsched.celery.consumer import AttachedWorker, JobConsumer
from wheelsched.celery.execution import Execution, follow_outcomes, runs_in_worker_process
from wheelsched.celery.lease_keeper import LeaseKeeper
from wheelsched.celery.leases import Delivery
from wheelsched.celery.polling import Periodic, Poller
from wheelsched.celery.revocation import CancellationWatcher, StoredRevocations
from wheelsched.celery.routing import RPC_BACKEND
from wheelsched.celery.starter import Starter
from wheelsched.core.errors import Forbidden, NotFound, PayloadTooLarge, WheelschedError
from wheelsched.core.names import valid_name
from wheelsched.leasing.clock import mono_ms

log = logging.getLogger("wheelsched.celery")

_SCHEDULED_MAX: Final = 1_000
_SCHEDULED_BYTES_MAX: Final = 400_000
# A busy worker reads the stored revocations this often. In between, it relies on their broadcasts.
_REVOCATIONS_S: Final = 1.0
_LIMITS_S: Final = 10.0

check_names(WORKER_NAMES)
# A new worker asks the others for their revocations, which include those that were not stored.
Mingle.compatible_transports.add(DRIVER)
# Celery warns that it ignores this setting, which `WheelschedStep` honours instead.
logging.getLogger("celery.worker.consumer.tasks").addFilter(lambda record: "Ignoring disable_prefetch" not in str(record.msg))


class WheelschedStep(bootsteps.StartStopStep):
    """Starts after Celery has made its task consumer, and again whenever Celery restarts that."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        if isinstance(consumer.app.backend, RPCBackend):
            raise UnsupportedFeature(RPC_BACKEND)
        self._pool = consumer.pool
        if runs_in_worker_process(self._pool):
            follow_outcomes()
        self._broker: Broker = consumer.conninfo.transport.broker
        self._consumers: list[JobConsumer] = []  # The last is current. The tasks of earlier ones may still be running.
        # A pool that stops may drop a task without any callback. Only its execution then knows that it never started.
        self._executions: dict[Delivery, Execution] = {}
        self._conf = consumer.app.conf
        self._controller = consumer.controller
        self._revocations = StoredRevocations(self._broker)
        self._may_prefetch = False  # until the queues are known to have no limits
        self._keeper = LeaseKeeper(self._broker) if runs_in_worker_process(self._pool) else None
        self._pollers: list[Poller] = []
        self._timer: Any = None
        self._pool_apply_async, self._pool.apply_async = self._pool.apply_async, self._apply_async
        self._starter = Starter(self._pool, self._pool_apply_async, partial(_pass_turn, consumer))
        mingle = consumer.blueprint.steps[Mingle.name]
        mingle.sync = partial(_mingle_if_possible, mingle.sync)
        connection = consumer.blueprint.steps[Connection.name]
        connection.info = partial(_describe_without_tokens, connection.info)
        consumer.wheelsched = self

    def start(self, consumer: Any) -> None:
        jobs: JobConsumer = consumer.task_consumer.channel.jobs
        strategies = {name for name, task in consumer.app.tasks.items() if task.Strategy != Task.Strategy}
        prepare = partial(self._prepare, jobs)
        jobs.attach(
            AttachedWorker(
                consumer.hostname,
                self._keeper,
                strategies,
                self._free_slots,
                prepare,
                self._note_revocation,
                partial(_free_slot, consumer),
                partial(_handle_notice, consumer),
            )
        )
        self._consumers = [*(earlier for earlier in self._consumers if earlier is not jobs and earlier.leases.deliveries()), jobs]
        node = consumer.blueprint.steps[Control.name].box.node
        node.reply = partial(_reply_or_explain, node)
        if self._keeper is not None:
            self._keeper.start()
        self._starter.start(consumer.connection.transport.inbox)
        self._pollers = [
            CancellationWatcher(self._broker, lambda: jobs.queues, jobs.receive_notices),
            Periodic(self._broker, "revocations", self._explain_cancellations, 0.5),
            Periodic(self._broker, "timeouts", jobs.release_expiring, 0.5),
        ]
        if not self._conf.get("worker_disable_prefetch"):
            self._pollers.append(
                Periodic(self._broker, "queue limits", partial(self._read_limits, consumer.task_consumer, jobs), _LIMITS_S)
            )
        for poller in self._pollers:
            poller.start()
        self._timer = consumer.timer.call_repeatedly(1.0, self._check_tasks)

    def stop(self, consumer: Any) -> None:
        """Give prefetched tasks to other workers, without waiting for the running ones to end."""
        if self._pollers:
            while self._pollers:
                self._pollers.pop().stop()
            self._timer.cancel()
            jobs = self._consumers[-1]
            for queue in jobs.queues:
                jobs.cancel(queue)
            self._starter.stop()
            jobs.release_waiting(except_own_strategies=True)  # Only their strategy knows whether they have started.

    def shutdown(self, consumer: Any) -> None:
        """Settle the tasks that the pool did not finish, and send the last outcomes."""
        self.stop(consumer)
        for jobs in self._consumers:
            jobs.release_waiting()
            for delivery in jobs.leases.deliveries():
                if (execution := self._executions.get(delivery)) is not None:
                    execution.interrupt()
                else:
                    jobs.leases.abandon(delivery)
            jobs.leases.flush()
        if self._keeper is not None:
            self._keeper.stop()

    def _apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        options |= {"args": args, "kwargs": kwargs}
        request = getattr(options.get("accept_callback"), "__self__", None)
        message = getattr(request, "message", None)
        if not isinstance(message, messages.Message) or message.delivery is None:  # A broadcast task has no job.
            return self._pool_apply_async(target, **options)
        execution = self._executions[message.delivery] = Execution(request, target, options, self._on_end)
        self._starter.add(execution)
        return None

    def _on_end(self, execution: Execution) -> None:
        self._executions.pop(execution.delivery, None)
        self._starter.on_end(execution)

    def _free_slots(self) -> int | None:
        if self._may_prefetch:
            return None
        # An autoscaling pool grows only when it has more tasks than processes.
        return int(self._controller.max_concurrency or self._starter.slot_count) - len(state.reserved_requests)

    def _read_limits(self, task_consumer: Any, jobs: JobConsumer) -> None:
        """Turn prefetching off while any queue has a limit, because the node applies limits to claims."""
        may_prefetch = not any(self._has_limit(queue.name) for queue in list(task_consumer.queues))
        was_prefetching, self._may_prefetch = self._may_prefetch, may_prefetch
        if was_prefetching and not may_prefetch:
            jobs.reconsider_claim()

    def _has_limit(self, queue: str) -> bool:
        try:
            settings = self._broker.client.queues.get(valid_name(queue)).settings
        except (NotFound, Forbidden):
            return False
        return settings.rate_per_s is not None or settings.max_concurrency is not None

    def _prepare(self, jobs: JobConsumer, deliveries: list[Delivery]) -> None:
        """Find out whether claimed tasks were revoked or redriven, and return their jobs if that is not possible."""
        claimed_at = deliveries[0].job.lease_expires_at - timedelta(seconds=self._broker.lease_s)
        try:
            self._revocations.read(time.monotonic() - _REVOCATIONS_S, claimed_at)
            with self._broker.patiently():
                for delivery in deliveries:
                    redrives.prepare(self._broker.client, delivery)
        except WheelschedError as error:
            log.warning("%d tasks will be delivered again, because they could not be checked: %s", len(deliveries), error.detail)
            for delivery in deliveries:
                jobs.release(delivery, delay_s=1.0)

    def _note_revocation(self, delivery: Delivery) -> None:
        job_key = delivery.job.labels.get("revoked")
        if job_key or self._revocations.get(job_key := delivery.job_key):
            state.revoked.add(delivery.message.headers.get("id", job_key))

    def _deliveries(self) -> list[Delivery]:
        return [delivery for jobs in self._consumers for delivery in jobs.leases.deliveries()]

    def _explain_cancellations(self) -> None:
        if seen_s := [delivery.cancel_seen_s for delivery in self._deliveries() if delivery.cancel_seen_s is not None]:
            self._revocations.read(max(seen_s))

    def _check_tasks(self) -> None:
        """Act on what the heartbeats have shown."""
        self._starter.fill_slots()  # The pool may have grown.
        for delivery in self._deliveries():
            execution = self._executions.get(delivery)
            if delivery.cancel_seen_s is not None and delivery.cancel_seen_s < self._revocations.read_s:
                self._revoke(delivery, execution)
            if execution is not None and self._conf.worker_cancel_long_running_tasks_on_connection_loss:
                self._cancel_if_lost(execution)

    def _revoke(self, delivery: Delivery, execution: Execution | None) -> None:
        """Revoke a task whose job was cancelled. Terminate it if it is running, unless the cause is a revocation without `terminate`."""
        if (task_id := delivery.message.task_id if execution is None else execution.request.id) is None:
            return
        revocation = self._revocations.get(delivery.job_key)
        should_terminate = revocation.terminate if revocation else task_id not in state.revoked
        state.revoked.add(task_id)
        if should_terminate and execution and execution.is_submitted and not (execution.is_stopping or execution.request._already_revoked):
            execution.is_stopping = True
            log.info("Terminating task %s, because its job was cancelled", execution.request.humaninfo())
            with suppress(NotImplementedError):  # A thread cannot be terminated.
                execution.request.terminate(self._pool, revocation and revocation.signal)

    def _cancel_if_lost(self, execution: Execution) -> None:
        """Stop a running task that the node may have given to another worker."""
        delivery = execution.delivery
        if delivery.lease.has_lapsed(mono_ms()) and execution.is_accepted and not (delivery.is_acknowledged or execution.is_stopping):
            execution.is_stopping = True
            log.warning("Cancelling task %s, because its lease could not be renewed", execution.request.humaninfo())
            with suppress(NotImplementedError):
                execution.request.cancel(self._pool)

    def scheduled(self, accept: Any) -> list[dict[str, Any]]:
        """Return the first delayed tasks in this worker's queues, in the form of `inspect scheduled`."""
        found: list[tuple[Any, str]] = []
        for queue in self._consumers[-1].queues:
            jobs = self._broker.client.jobs.iterate(queue=valid_name(queue), status=("SCHEDULED", "RETRYING"))
            with self._broker.briefly():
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
        request = {"id": task_id, "name": name, "args": args, "kwargs": kwargs, "type": name, "hostname": self._controller.hostname}
        request |= {"time_start": None, "acknowledged": False, "delivery_info": delivery_info, "worker_pid": None}
        return {"eta": eta.isoformat(), "priority": 6, "request": request}


def _free_slot(consumer: Any, delivery: Delivery) -> None:
    """Forget the request of a delivery that Celery had reserved before it failed."""
    for request in list(state.reserved_requests):
        if request.message is delivery.message:
            state.task_ready(request)
            _pass_turn(consumer, request)


def _handle_notice(consumer: Any, message: Any) -> None:
    """Give a revocation notice to Celery's own strategy, which records the revocation and discards the message."""
    handle = strategy.default(consumer.app.tasks[message.delivery.job.labels["task"]], consumer.app, consumer)
    body = None if "task" in message.headers else message.decode()  # The first protocol has no headers.
    handle(message, body, message.ack_log_error, message.reject_log_error, ())


def _describe_without_tokens(describe: Callable[[Any], dict[str, Any]], consumer: Any) -> dict[str, Any]:
    """Describe the broker for `inspect stats`. Before 5.7, Celery hides the password of only the current URL."""
    description = describe(consumer)
    if isinstance(broker := description["broker"], dict):
        broker["alternates"] = [maybe_sanitize_url(url) for url in broker["alternates"]]
    return description


def _mingle_if_possible(sync: Callable[[Any], None], consumer: Any) -> None:
    """Greet the other workers. The greeting lists every id in `--statedb`, so it may not fit in a broadcast."""
    try:
        sync(consumer)
    except OperationalError as error:
        if not isinstance(error.__cause__, PayloadTooLarge):
            raise
        log.warning("The worker starts without mingling, because it knows too many revocations: %s", error)


def _reply_or_explain(node: Any, reply: Any, **address: Any) -> None:
    """Reply to a remote control command, with an error if the reply is too large.

    This must not raise, because Celery would then subscribe afresh and lose the commands that had arrived in the meantime.
    """
    try:
        type(node).reply(node, reply, **address)
    except OperationalError as error:
        log.warning("Cannot reply to a remote control command: %s", error)
        if isinstance(error.__cause__, PayloadTooLarge):
            with suppress(OperationalError):
                type(node).reply(node, {node.hostname: {"error": str(error)}}, **address)


def _pass_turn(consumer: Any, request: Any) -> None:
    """Give the next task the slot and the `rate_limit` token of one that did not start.

    Otherwise every task of a backlog could wait too long for its token, and then use it up only to be claimed afresh.
    """
    if consumer.controller.semaphore is not None:
        consumer.controller.semaphore.release()
    if (bucket := consumer.task_buckets.get(request.name)) is not None:
        bucket._tokens = bucket.capacity
        consumer._schedule_bucket_request(bucket)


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
