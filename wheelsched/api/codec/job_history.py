"""Renders a job's history from its stored rows: its attempts, its status transitions, and its line in the archive."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import msgspec
from msgspec import UNSET, Raw, UnsetType

from wheelsched.api.codec import responses
from wheelsched.api.codec.responses import OUTCOME_NAMES, STATUS_NAMES
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.attempts import Attempt, Attempts
from wheelsched.core.schemas.jobs import Event, Events
from wheelsched.core.schemas.strict_json import encode
from wheelsched.engine.context import placed
from wheelsched.model.fan_out import link_of
from wheelsched.model.rows import SCHEDULER, AttemptRow, JobState
from wheelsched.model.states import LEASED, Outcome, Status
from wheelsched.services.jobs.service import JobService
from wheelsched.services.result_types import JobRecord

_NULL: Final = Raw(b"null")


def attempts(record: JobRecord, rows: Sequence[tuple[int, AttemptRow]]) -> Attempts:
    """Return a job's attempts, as the response for `/attempts`.

    Attempts that have ended are read from `rows`, the job's stored history. A running attempt has no row, and a successful attempt normally
    has none either, so these are derived from the job's state.
    """
    state = record.state
    ends = [row for _, row in rows if row.outcome != Outcome.NONE]
    rendered = [
        _attempt(row.attempt, row.worker, row.started_at_ms, row.at_ms, row.lease_expires_at_ms, row.outcome, row.error) for row in ends
    ]
    if state.callback:
        for attempt, row in zip(rendered, ends, strict=True):
            attempt.http_status = _http_status(record.result if row.outcome == Outcome.SUCCEEDED else row.error)
    if state.status in LEASED:
        rendered.append(_attempt(state.attempt, state.worker_name, state.started_at_ms, 0, state.lease_expires_at_ms, Outcome.RUNNING))
    elif state.status == Status.SUCCEEDED and state.attempt and not any(row.outcome == Outcome.SUCCEEDED for row in ends):
        if ends and ends[-1].fencing == state.fencing:  # the attempt expired, and its success was reported afterwards
            rendered.pop()
        ended_ms = state.finished_at_ms
        expires_at_ms = state.lease_expires_at_ms
        rendered.append(_attempt(state.attempt, state.worker_name, state.started_at_ms, ended_ms, expires_at_ms, Outcome.SUCCEEDED))
        if state.callback:
            rendered[-1].http_status = _http_status(record.result)
    return Attempts(attempts=rendered)


def _attempt(number: int, worker: str, started_ms: int, ended_ms: int, lease_ms: int, outcome: int, error: bytes = b"") -> Attempt:
    return Attempt(
        attempt=number,
        worker=worker or None,
        started_at=_instant(started_ms),
        ended_at=_instant(ended_ms),
        lease_expires_at=_instant(lease_ms),
        outcome=OUTCOME_NAMES[outcome],
        error=Raw(error) if error else _NULL,
    )


class _CallbackHttpStatus(msgspec.Struct):
    """The HTTP status that the executor stores in a callback's result or error."""

    http_status: int | UnsetType = UNSET


_decode_callback_status: Final = msgspec.json.Decoder(_CallbackHttpStatus).decode


def _http_status(stored: bytes) -> int | UnsetType:
    return _decode_callback_status(stored).http_status if stored[:1] == b"{" else UNSET


def _instant(ms: int) -> str | None:
    return format_instant(ms) if ms else None


def events(record: JobRecord, rows: Sequence[tuple[int, AttemptRow]]) -> Events:
    """Return the response for `/events`: every status transition, including those that are not stored and must be inferred."""
    return Events(events=_StatusHistoryBuilder(record, rows).build())


class _StatusHistoryBuilder:
    """Reconstructs a job's status transitions, in order, from its history rows and its current state.

    Four transitions have no row and must be inferred: creation, becoming due, being claimed and succeeding. For example, a row that starts
    from RUNNING shows that the job became due and was claimed before it. The job's current state likewise shows what happened after the
    last row.

    The version of an inferred transition is found by counting. Every transition adds one to the job's version, except becoming due.
    """

    def __init__(self, record: JobRecord, rows: Sequence[tuple[int, AttemptRow]]) -> None:
        self._record = record
        self._versions = [version for version, _ in rows]
        self._rows = [row for _, row in rows]
        self._version = 0
        self._attempt = 0
        self._seen = Status.SCHEDULED
        self._due_ms = self._first_due_ms()  # when the job is next due
        self._events: list[Event] = []

    def _first_due_ms(self) -> int:
        """Return when the job was first due. A redrive replaces `fire_at`, and the key's time may be that of a flow or a parent."""
        state = self._record.state
        if not state.key_at_ms or not any(row.cause in ("redrive", "child_redriven") for row in self._rows):
            return state.fire_at_ms
        if state.run is not None and (state.run.flow_run or link_of(state).parent):
            return max(placed(state.job_id, state.run_at_ms, self._record.spec.window_ms)[1], state.created_at_ms)
        return max(state.key_at_ms, state.created_at_ms)

    def build(self) -> list[Event]:
        state = self._record.state
        self._move(state.created_at_ms, None, Status.SCHEDULED)
        for index, row in enumerate(self._rows):
            self._lead_to(Status(row.before), index)
            self._row(index, row)
        if self._seen is not Status.SUCCEEDED or self._record.status is not Status.SUCCEEDED:
            self._end()
        return self._events

    def _row(self, index: int, row: AttemptRow) -> None:
        if self._is_last_redrive(index):
            self._due_ms = self._record.state.fire_at_ms
        elif row.cause in ("redrive", "run"):
            self._due_ms = row.at_ms
        elif row.cause in ("close", "children_finished"):
            self._due_ms = max(self._due_ms, row.at_ms)
        self._attempt = row.attempt
        self._version = self._versions[index] - 1
        self._move(row.at_ms, self._seen, Status(row.after), actor=row.actor_shown, detail=row.detail_shown)
        if row.outcome == Outcome.RELEASED and row.after not in (Status.CANCELLED, Status.DEAD):
            self._attempt = row.attempt - 1
        if row.after == Status.RETRYING:
            self._due_ms = row.next_attempt_at_ms

    def _is_last_redrive(self, index: int) -> bool:
        return self._rows[index].cause == "redrive" and not any(row.cause in ("redrive", "run") for row in self._rows[index + 1 :])

    def _lead_to(self, status: Status, index: int) -> None:
        """Add the transitions that have no stored row (becoming due, being claimed) and that the job needed to reach `status`.

        `index` is the position of the next stored row, which starts from that status.
        """
        if status is Status.QUEUED or (status in LEASED and self._seen not in LEASED):
            self._fire(index)
        if status in LEASED and self._seen not in LEASED:
            self._claim(index)

    def _fire(self, index: int) -> None:
        if self._seen in (Status.SCHEDULED, Status.RETRYING):
            cause = "fire" if self._seen is Status.SCHEDULED else "timer"
            state = self._record.state
            # With `replace_payload` or `requested_at`, a job's `fire_at` may be earlier than the job itself.
            may_be_backdated = state.job_key or state.start_deadline_ms >= 0
            due_ms = (self._seen is Status.SCHEDULED and self._replaced_due_ms(index)) or self._due_ms
            at_ms = max(due_ms, state.created_at_ms) if may_be_backdated else due_ms
            self._move(at_ms, self._seen, Status.QUEUED, actor=SCHEDULER, detail=cause, counts=False)

    def _replaced_due_ms(self, index: int) -> int:
        """Return when the job became due before the row at `index`, if an update has moved it since. Otherwise return 0."""
        rows = takewhile(lambda row: row.cause != "redrive", self._rows[index:])
        return next((row.lease_expires_at_ms for row in rows if row.cause == "update" and row.lease_expires_at_ms), 0)

    def _claim(self, index: int) -> None:
        state = self._record.state
        started_ms, worker, attempt = state.started_at_ms, state.worker_name, state.attempt
        for row in self._rows[index:]:
            if row.outcome != Outcome.NONE:
                started_ms, worker, attempt = row.started_at_ms, row.worker, row.attempt
                break
        self._attempt = attempt
        if index < len(self._versions):
            self._version = max(self._version, self._versions[index] - 2)  # the rows before this one may have been dropped
        self._move(started_ms, self._seen, Status.RUNNING, actor=worker, detail="claim")

    def _end(self) -> None:
        """Add the transitions between the last row and the job's current status."""
        state, now = self._record.state, self._record.status
        if now is Status.QUEUED:
            self._due_ms = state.next_attempt_at_ms or state.fire_at_ms
            self._fire(len(self._rows))
        elif now in LEASED or now is Status.SUCCEEDED:
            self._lead_to(Status.RUNNING, len(self._rows))
            if now is Status.SUCCEEDED:
                self._attempt = state.attempt
                self._move(state.finished_at_ms, self._seen, Status.SUCCEEDED, actor=state.worker_name, detail="succeeded")

    def _move(self, at_ms: int, before: Status | None, after: Status, *, actor: str = "", detail: str = "", counts: bool = True) -> None:
        self._version += counts
        self._events.append(
            Event(
                at=format_instant(at_ms),
                from_=None if before is None else STATUS_NAMES[before],
                to=STATUS_NAMES[after],
                attempt=self._attempt,
                version=self._version,
                actor=actor or None,
                detail=detail or None,
                job_key=self._record.state.job_key or UNSET,
            )
        )
        self._seen = after


def archive_line(jobs: JobService, state: JobState) -> bytes:
    """Return a job's line in the archive: the job as `GET /v1/jobs/{id}` returns it, plus `tenant` and `attempts`.

    Return empty bytes if the job has changed since `state` was read.
    """
    record = jobs.read_here(state.tenant, state.job_id)
    if record is None or record.state.version != state.version:
        return b""
    ended = attempts(record, jobs.transitions(state.job_id)).attempts
    job = responses.job(record)
    if job.result_size is not UNSET:  # the archive has a copy of the blob, so the API's placeholder and its error would mislead
        job.result, job.last_error = UNSET, Raw(record.error) if record.error else UNSET
    line = b'%b,"tenant":%b,"attempts":%b}' % (encode(job)[:-1], encode(state.tenant), encode(ended))
    # Payloads are stored verbatim and may span lines. In JSON a line break can only be white space, so replacing it is safe.
    return line.replace(b"\n", b" ").replace(b"\r", b" ") + b"\n"
