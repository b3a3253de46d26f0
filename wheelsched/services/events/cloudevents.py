"""Turns the feed's stored rows into events, and renders them as CloudEvents."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, get_args

import msgspec

from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.enums import StatusName
from wheelsched.core.schemas.events import CloudEvent, JobEventData, TroubleEventData
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.events import EventFeedRow, EventFilter, Position, QueueTroubleRow, date_ms
from wheelsched.model.fan_out import link_of
from wheelsched.model.rows import AttemptRow, JobState
from wheelsched.model.schedules import Run
from wheelsched.model.states import Status

# Both tuples are indexed by `Status`. DISCARDED has no status name, because such a job no longer exists.
_STATUS_NAMES: Final = (*get_args(StatusName), None)
_TYPE_BY_STATUS: Final = (
    "created",
    "released",
    "running",
    "retrying",
    "cancel_requested",
    "succeeded",
    "dead",
    "cancelled",
    "skipped",
    "removed",
)
_TYPE_BY_CAUSE: Final = {
    "update": "changed",
    "run": "changed",
    "redrive": "redriven",
    "release": "released",
    "close": "changed",
    "children_finished": "changed",
    "child_redriven": "changed",
}
# (previous status, detail) for the event types that may have no history row.
_PLAIN: Final[dict[str, tuple[StatusName | None, str | None]]] = {
    "created": (None, None),
    "running": ("QUEUED", "claim"),
    "succeeded": ("RUNNING", "succeeded"),
}


class FeedEvent(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One event of the feed: a job changed its status, or a queue's problem began or ended.

    A job event has `state`, and also `record` if the change wrote a history row. A queue event has `trouble`.
    """

    at_ms: int  # a feed time (`model/events.py`)
    group: int
    number: int
    type: str
    queue: str
    state: JobState | None = None
    record: AttemptRow | None = None
    trouble: QueueTroubleRow | None = None

    @property
    def id(self) -> str:
        return f"evt_{self.at_ms:x}-{self.group:x}-{self.number:x}"

    @property
    def position_before(self) -> Position:
        """Return the position from which a read returns this event first."""
        return self.at_ms, self.number - 1


def events_in(row: EventFeedRow, group: int, end: Position, after: Position, wanted: EventFilter) -> Iterator[FeedEvent]:
    """Yield the events stored in one feed row that match `wanted` and come after the position `after`.

    A position is (time, event number) within a group's feed. `end` is the position of the row's last event.
    """
    (at_ms, last), types, queues = end, wanted.types, wanted.queues
    if row.trouble is not None and (not types or "trouble" in types) and (not queues or row.trouble.queue in queues):
        yield FeedEvent(at_ms, group, last, "trouble", row.trouble.queue, trouble=row.trouble)
    first = last - len(row.states) + 1
    for index, state in enumerate(row.states):
        record = row.records.get(index)
        kind = _TYPE_BY_STATUS[state.status] if record is None else _TYPE_BY_CAUSE.get(record.cause, _TYPE_BY_STATUS[record.after])
        if (not types or kind in types) and (not queues or state.queue in queues) and (at_ms, first + index) > after:
            yield FeedEvent(at_ms, group, first + index, kind, state.queue, state, record)


def render(event: FeedEvent, cluster: str, feed_id: bytes, *, with_error: bool = True) -> bytes:
    """Return an event as CloudEvents JSON. If `with_error` is False, error texts are omitted."""
    data: JobEventData | TroubleEventData
    if event.trouble is not None:
        data = _trouble_data(event.trouble, with_error=with_error)
        kind, subject = "dev.wheelsched.queue.trouble", event.queue
    else:
        data = _job_data(event, with_error=with_error)
        kind, subject = f"dev.wheelsched.job.{event.type}", data.job_id
    source, time = f"urn:wheelsched:{cluster}", format_instant(date_ms(event.at_ms))
    return encode(
        CloudEvent(specversion="1.0", id=event.id, source=source, type=kind, subject=subject, time=time, feedid=feed_id.hex(), data=data)
    )


def _job_data(event: FeedEvent, *, with_error: bool) -> JobEventData:
    state, record = event.state, event.record
    assert state is not None
    if record is None:
        before, detail = _PLAIN[event.type]
        after, attempt, actor, worker = state.status, state.attempt, state.worker_name, state.worker_name
    else:
        before, detail = _STATUS_NAMES[record.before], record.detail_shown
        after, attempt, actor = record.after, record.attempt, record.actor_shown
        worker = state.worker_name if after == Status.CANCEL_REQUESTED else record.worker
    data = JobEventData(
        job_id=format_job_id(state.job_id),
        queue=state.queue,
        from_=before,
        to=_STATUS_NAMES[after],
        attempt=attempt,
        version=state.version + (event.type == "removed"),  # a removal carries the job's last state
        actor=actor or None,
        detail=detail,
        fire_at=format_instant(state.fire_at_ms),
        worker=worker or msgspec.UNSET,
    )
    if state.next_attempt_at_ms and (after == Status.RETRYING or event.type == "changed"):
        data.next_attempt_at = format_instant(state.next_attempt_at_ms)
    if record is not None and record.error and with_error:
        data.error = msgspec.Raw(record.error)
    if state.run is not None:
        _add_run_fields(data, state.run)
        data.job_key = state.job_key or msgspec.UNSET
        if parent_id := link_of(state).parent:
            data.parent = format_job_id(parent_id)
    return data


def _add_run_fields(data: JobEventData, run: Run) -> None:
    if run.flow_run:
        data.flow_run, data.flow_task = format_job_id(run.flow_run), run.flow_task
    if run.schedule:
        data.schedule = run.schedule
    if run.scheduled_for_ms >= 0:
        data.scheduled_for = format_instant(run.scheduled_for_ms)


def _trouble_data(trouble: QueueTroubleRow, *, with_error: bool) -> TroubleEventData:
    return TroubleEventData(
        queue=trouble.queue,
        code=trouble.code,
        severity=trouble.severity,
        count=trouble.count,
        since=format_instant(trouble.since_ms),
        until=format_instant(trouble.until_ms) if trouble.until_ms else None,
        # The detail of `dying` quotes an error if the queue was made private only later, so cut that off.
        detail=trouble.detail if with_error or trouble.code != "dying" else trouble.detail.partition(";")[0],
    )
