"""The conditions of a job filter. Every list, count and bulk action applies them through `JobService.matching`."""

from __future__ import annotations

import msgspec

from wheelsched.core.ids import format_job_id
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.core.schemas.callbacks import decode_target, has_body
from wheelsched.model.fan_out import link_of
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import ScheduleRunCause, ScheduleRunPhase
from wheelsched.model.states import FINAL, Status
from wheelsched.services.jobs.error_summary import error_summary, retry_summary
from wheelsched.services.jobs.payload_search import payload_search
from wheelsched.services.jobs.privacy import ContentPrivacy, has_task_outside
from wheelsched.services.result_types import JobFilter, JobRecord


def has_wanted_origin(wanted: JobFilter, state: JobState) -> bool:
    """Return whether a job belongs to the filter's parent and schedule."""
    if wanted.parent and wanted.parent != format_job_id(link_of(state).parent):
        return False
    return not wanted.schedule or (state.run is not None and state.run.schedule == wanted.schedule)


def is_regular_run(state: JobState) -> bool:
    """Return whether a job is an unfinished occurrence of a schedule, as opposed to a manual run, a backfill, a catch-up or a redrive."""
    run = state.run
    if run is None or not run.schedule_id or run.flow_run or state.status in FINAL or state.attempt_base:
        return False
    return run.phase == ScheduleRunPhase.NEXT or run.cause == ScheduleRunCause.ON_TIME


def is_upcoming_run(record: JobRecord) -> bool:
    """Return whether a job is a schedule's occurrence whose time has not come. It may have been moved, or decided ahead of its time."""
    run = record.state.run
    return record.status == Status.SCHEDULED and run is not None and run.phase != ScheduleRunPhase.BUFFERED and is_regular_run(record.state)


def has_wanted_text(wanted: JobFilter, record: JobRecord, privacy: ContentPrivacy) -> bool:
    """Return whether a job has the filter's `payload` and `error` texts, in content that the caller may see."""
    if _is_hidden(wanted, record, privacy):
        return False
    if wanted.error and wanted.error.casefold() not in _error_line(record).casefold():
        return False
    if not wanted.payload:
        return True
    if record.spec.payload_ref or _inherits_hidden_payload(wanted, record, privacy):
        return False
    target = record.spec.target
    payload = msgspec.json.encode(decode_target(target).body) if has_body(target) else record.payload
    return payload_search(wanted.payload).matches(payload)


def has_wanted_labels(wanted: JobFilter, record: JobRecord, privacy: ContentPrivacy) -> bool:
    """Return whether a job has the filter's labels. The label with a payload's details matches only if the caller may see that payload."""
    if any(record.spec.labels.get(name) != value for name, value in wanted.labels):
        return False
    if all(name != DETAILS_LABEL for name, _ in wanted.labels):
        return True
    return not _is_hidden(wanted, record, privacy) and not _inherits_hidden_payload(wanted, record, privacy)


def _is_hidden(wanted: JobFilter, record: JobRecord, privacy: ContentPrivacy) -> bool:
    if wanted.hides_private and privacy.is_private(record.state.tenant, record.state.queue, record.spec):
        return True
    return has_task_outside(wanted.token_queues, record.spec)


def _inherits_hidden_payload(wanted: JobFilter, record: JobRecord, privacy: ContentPrivacy) -> bool:
    return wanted.hides_private and privacy.inherits_private_payload(record.state)


def _error_line(record: JobRecord) -> str:
    return error_summary(record.error) if record.error else retry_summary(record.result) or ""
