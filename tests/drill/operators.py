"""What the operator does through the API, apart from the actions: starting months, redriving dead letters and reading logs."""

from __future__ import annotations

import itertools
import sqlite3
import time
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Any, Final

from examples.billing import settings
from tests.drill import audit
from tests.drill.deployment import PRICES, RETRY, STUCK_S, TIMEOUT_S, Deployment
from wheelsched.client import Client, Job, NewJob
from wheelsched.core.errors import NotFound, WheelschedError

UNFINISHED: Final = ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED")
# A refund's failed transfer has been escalated to support, so neither it nor its flow is redriven.
NOT_REDRIVEN: Final = ("transfer", "refunds")
REDRIVE_ROUNDS: Final = 3
# The queues of `trials.py`. Their jobs end as their scripts say, which their actions check, and so the operator leaves them alone.
TRIAL_PREFIX: Final = "trial-"


class Operator:
    """Acts with the admin token, on the nodes themselves, and records what it sees."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment, self._record, self._insist = deployment, deployment.record, deployment.insist
        self._numbers = itertools.count()
        self._died_at_attempt: dict[str, int] = {}
        self._deaths: set[tuple[str, int]] = set()

    def start_month(self, tenant: str) -> Job:
        """Start the monthly run of a month that has had none."""
        year, month_index = divmod(next(self._numbers), 12)
        first = datetime(2000 + year, month_index + 1, 1, tzinfo=UTC)
        month, client = f"{first:%Y-%m}", self._deployment.clients[tenant]
        services = ["charges", "documents", "mail"]
        if tenant == "acme":
            prefix, services, interval = "", [*services, "webhooks"], (first, first.replace(day=28))
            job = self._insist(lambda: client.schedules.run("months.start", data_interval=interval, idempotency_key=month))
        else:
            prefix, payload = "ts-", {"month": month, "prices": PRICES}
            job = self._insist(lambda: client.jobs.create("months", payload, idempotency_key=month, retry=RETRY, timeout_s=TIMEOUT_S))
        for number in range(1, len(PRICES) + 1):
            self._record.expect(f"{prefix}invoice-{month}-{number}", services, job=job.job_id)
        self._record.expect(f"{prefix}summary-{month}", ["mail"], job=job.job_id)
        return job

    def new_reference(self, kind: str) -> str:
        return f"{kind}-{next(self._numbers)}"

    def remind(self, *, delay_s: float = 0, **kwargs: Any) -> Job:
        """Enqueue a reminder, as a program in another language would."""
        reference = self.new_reference("reminder")
        payload = {"task": "remind", "args": [reference], "kwargs": kwargs}
        self._record.add("due", reference=reference, due_at=time.time() + delay_s)
        return self.enqueue(NewJob("reminders", payload, delay_s=delay_s, retry=RETRY, timeout_s=TIMEOUT_S), reference, "mail")

    def enqueue(self, new: NewJob, reference: str, service: str) -> Job:
        """Enqueue a job of the first tenant that must put `service` into the books."""
        options = {name: getattr(new, name) for name in ("delay_s", "retry", "timeout_s", "target", "job_key")}
        job = self._insist(lambda: self._deployment.acme.jobs.create(new.queue, new.payload, idempotency_key=reference, **options))
        self._record.expect(reference, [service], job=job.job_id)
        return job

    def jobs(self, client: Client, **filters: Any) -> list[Job]:
        return self._insist(lambda: list(client.jobs.iterate(**filters)))

    def redrive(self, *, only_record: bool = False) -> int:
        """Record the dead letters that are new, redrive them, and return how many were redriven."""
        count = 0
        for client in self._deployment.clients.values():
            # A summary goes last, so that it waits for its invoices again.
            for job in sorted(self.jobs(client, status="DEAD"), key=lambda job: job.queue == "summaries"):
                if job.queue.startswith(TRIAL_PREFIX):
                    continue
                # A Celery task knows only its own id, which is its job's key.
                facts = {"job": job.job_key if job.queue == "celery" else job.job_id, "queue": job.queue}
                if job.queue != "refunds" and (job.job_id, job.version) not in self._deaths:
                    self._deaths.add((job.job_id, job.version))
                    error = self._insist(lambda: client.jobs.get(job.job_id)).last_error  # noqa: B023
                    error = f"{error.get('type')}: {error.get('message')}" if isinstance(error, dict) else str(error)
                    max_attempts, timeouts = job.retry.get("max_attempts"), self._timeouts(client, job)
                    self._record.add("dead", **facts, error=error[:300], max_attempts=max_attempts, timeouts=timeouts)
                if job.queue not in NOT_REDRIVEN and not only_record:
                    count += 1
                    with suppress(WheelschedError):  # the next round tries again
                        # A summary takes its dead invoices along, and one that is still running may have died by then.
                        children = self.jobs(client, parent=job.job_id) if job.queue == "summaries" else []
                        self._record.add("redriven", **facts, children=[each.job_id for each in children if each.status != "SUCCEEDED"])
                        client.jobs.redrive(job.job_id)
        return count

    def _timeouts(self, client: Client, job: Job) -> int:
        """Return how many attempts of a dead letter have outlasted their lease or their timeout since it last died."""
        earlier, self._died_at_attempt[job.job_id] = self._died_at_attempt.get(job.job_id, 0), job.attempt
        return sum(
            each.outcome in ("lease_expired", "timed_out") or (isinstance(each.error, dict) and each.error.get("type") == "TimedOut")
            for each in self._insist(lambda: client.jobs.attempts(job.job_id))
            if each.attempt > earlier
        )

    def settle(self) -> None:
        """Wait for all jobs to finish, and redrive the dead letters, until nothing is left to do."""
        for _ in range(REDRIVE_ROUNDS):
            self._wait_until_idle()
            if not self.redrive() and self._is_complete():
                return
        self._wait_until_idle()
        self.redrive(only_record=True)
        for job in self._unfinished():
            self._record.add("unfinished", job=job.job_id, queue=job.queue, error=job.status)

    def _is_complete(self) -> bool:
        return not self._unfinished() and not any(audit.accepted_work_happened(self.evidence()))

    def evidence(self) -> audit.Evidence:
        return audit.Evidence(self._record.events(), self._deployment.stand_in.books())

    def _wait_until_idle(self) -> None:
        """Wait until no job can make progress by itself, or until none has made any for a long time."""
        idle_count, event_count, changed_at = 0, 0, time.monotonic()
        # Listings are not snapshots, so a job that changes its status can be missed. Look several times.
        while idle_count < 3 and time.monotonic() < changed_at + STUCK_S:
            self._deployment.wait_for_nodes()
            self._deployment.restart_exited()
            is_idle = not self._has_outbox_rows() and all(job.children and job.status == "SCHEDULED" for job in self._unfinished())
            if event_count != (event_count := self._record.count()):
                is_idle, changed_at = False, time.monotonic()
            idle_count = idle_count + 1 if is_idle else 0
            self._deployment.pause(0.3)

    def _unfinished(self) -> list[Job]:
        """Return the unfinished jobs, except the next run of the example's schedule and any copy that a trial's retry has left."""
        jobs = [job for client in self._deployment.clients.values() for status in UNFINISHED for job in self.jobs(client, status=status)]
        return [job for job in jobs if job.scheduled_for is None and not job.queue.startswith(TRIAL_PREFIX)]

    def _has_outbox_rows(self) -> bool:
        with closing(sqlite3.connect(settings.DATABASE, timeout=STUCK_S)) as db:
            return db.execute("SELECT 1 FROM wheelsched_outbox WHERE error IS NULL").fetchone() is not None

    def read_logs(self) -> None:
        """Record the log of each of the example's jobs that has had a run that did not return."""
        events, client = self._record.events(), self._deployment.acme
        failed = {event.job for event in events if event.kind == "ended" and event.outcome != "returned"}
        for job_id in sorted(
            failed & {event.job for event in events if event.kind == "started" and event.queue not in ("celery", "webhooks")}
        ):
            with suppress(NotFound):  # the other tenant's
                logs = self._insist(lambda job_id=job_id: client.jobs.logs(job_id))
                if text := "\n".join(line.message for log in logs for line in log.lines):
                    self._record.add("log", job=job_id, text=text)
