"""The allowed values of string fields in requests and responses. They have their own module so that the SDK need not load the models."""

from __future__ import annotations

from typing import Final, Literal

PriorityName = Literal["critical", "default", "bulk"]
StatusName = Literal["SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED", "SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"]
# A job in one of these statuses never changes again, unless it is redriven.
FINAL: Final[frozenset[StatusName]] = frozenset({"SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"})

TaskStatusName = Literal[StatusName, "BLOCKED", "UPSTREAM_FAILED"]  # the status of a flow's task
WhenName = Literal["succeeded", "ended", "failed"]
ParentWhenName = Literal["succeeded", "ended"]

# The outcomes that a worker can report, followed by all outcomes that an attempt can show.
OutcomeName = Literal["succeeded", "retryable_failure", "fatal_failure", "cancelled"]
OutcomeShown = Literal["running", "succeeded", "retryable_failure", "fatal_failure", "cancelled", "lease_expired", "timed_out", "released"]

LogLevelName = Literal["debug", "info", "warning", "error", "critical"]

# The methods of an HTTP target. DELETE and GET send no body.
MethodName = Literal["POST", "PUT", "PATCH", "DELETE", "GET"]

TargetStateName = Literal["closed", "probing", "open", "failing"]

OnConflictName = Literal["allow", "keep", "replace", "replace_payload"]
ReleaseReason = Literal["undecodable", "payload-unavailable", "unknown-task", "unknown-schedule"]

MissedPolicy = Literal["run_latest", "run_all", "skip"]
OverlapPolicy = Literal["allow", "forbid", "replace", "buffer_one"]
TriggerName = Literal["on_time", "catch_up", "manual", "backfill"]

# What a token may do; `admin` includes the others.
ScopeName = Literal["produce", "work", "read", "operate", "admin", "monitor"]

# The codes of the problems that the overview can list.
# BEGIN GENERATED trouble: edit core/problems.py, and run `make generate`.
TroubleCode = Literal[
    "paused",
    "at-cap",
    "no-worker",
    "late",
    "key-blocked",
    "undecodable",
    "payload-unavailable",
    "dying",
    "at-quota",
    "callback-failing",
    "incomplete",
    "node-down",
    "held",
    "no-leader",
    "dispatch-late",
    "disk-low",
    "node-degraded",
    "clock-off",
    "data-ahead",
    "standby-behind",
    "zone-risk",
    "machine-risk",
    "backup-behind",
]
# END GENERATED

# The last part of an event's `type`.
EventTypeName = Literal[
    "created",
    "changed",
    "redriven",
    "running",
    "retrying",
    "released",
    "cancel_requested",
    "succeeded",
    "dead",
    "cancelled",
    "skipped",
    "removed",
    "trouble",
]
# Why a job does not run.
WaitCode = Literal[
    "not-due",
    "window",
    "backoff",
    "sleeping",
    "no-worker",
    "queue-paused",
    "queue-cap",
    "queue-rate",
    "schedule-cap",
    "key-busy",
    "key-rate",
    "overlap",
    "not-closed",
    "children",
    "behind-others",
    "held",
    "no-leader",
    "breaker-open",
    "quota",
    "running",
]
BulkVerb = Literal["cancel", "run", "redrive", "discard"]
