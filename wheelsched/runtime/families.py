"""Every family of metrics that a node exports: `/metrics` and `docs/metrics.md` are both made from this table.

A new one takes a row here, a source that gives its samples (`Metrics.sources`), and `python docs/draw_metrics.py`.
"""

from __future__ import annotations

from typing import Final

PREFIX: Final = "wheelsched_"


class Family:
    """`name` is without the prefix; `kind` is Prometheus' type; `labels` are in the order in which samples give their values."""

    def __init__(self, kind: str, name: str, text: str, *labels: str) -> None:
        self.kind = kind
        self.name = name
        self.text = text
        self.labels = labels


_QUEUE: Final = ("tenant", "queue")

SECTIONS: Final = {
    "Punctuality": (
        Family("histogram", "lateness_seconds", "Start of the first attempt minus fire_at.", "class"),
        Family("gauge", "dispatch_lag_seconds", "Age of the oldest timer that is due and not fired yet."),
        Family("histogram", "canary_lateness_seconds", "Lateness of canaries, which wait for no worker."),
        Family("gauge", "canary_success_timestamp_seconds", "When this node last saw a canary of the group succeed.", "group"),
    ),
    "Jobs and attempts": (
        Family("counter", "jobs_created_total", "Jobs accepted."),
        Family("counter", "jobs_fired_total", "Jobs whose timer fired."),
        Family("counter", "jobs_finished_total", "Jobs that ended, by how.", *_QUEUE, "status"),
        Family("counter", "attempts_total", "Attempts that ended, by outcome.", "outcome"),
        Family("gauge", "in_flight", "Attempts under a lease."),
        Family("histogram", "run_duration_seconds", "Claim to end of an attempt."),
        Family("histogram", "claim_wait_seconds", "How long claims waited for their first job."),
        Family("counter", "lease_expired_total", "Attempts that ended because no heartbeat came."),
        Family("counter", "stale_completions_total", "Completions refused because the worker had lost its lease."),
    ),
    "Queues": (
        Family("gauge", "queue_depth", "Unfinished jobs, by status.", *_QUEUE, "status"),
        Family("gauge", "queue_oldest_age_seconds", "Age of the oldest job that waits for a worker; absent if none does.", *_QUEUE),
        Family("gauge", "queue_paused", "1 while the queue is paused.", *_QUEUE),
        Family("gauge", "queue_waiting_workers", "Claims that wait for a job at this node.", *_QUEUE),
        Family("gauge", "queue_claim_age_seconds", "Time since a worker last asked here, or since the start; 0 while one waits.", *_QUEUE),
        Family("gauge", "dead_letters", "DEAD jobs kept.", *_QUEUE),
    ),
    "Schedules": (
        Family("gauge", "schedules", "Schedules, active or paused.", "state"),
        Family("counter", "catch_up_runs_total", "Runs made for occurrences that were missed."),
        Family("counter", "occurrences_skipped_total", "Occurrences that did not run, by why.", "reason"),
        Family("gauge", "occurrences_due_backlog", "Occurrences that have come and are not decided yet."),
        Family("gauge", "time_zone_data_info", "Version of the time-zone data; always 1.", "version"),
    ),
    "HTTP callbacks": (
        Family("counter", "callback_requests_total", "HTTP callbacks that ended, by outcome.", "outcome"),
        Family("histogram", "callback_seconds", "An HTTP callback from its claim to its answer."),
        Family("gauge", "callbacks_in_flight", "HTTP callbacks under way."),
        Family("gauge", "callbacks_waiting", "HTTP callbacks that are due and wait for their targets."),
        Family("gauge", "breaker_open", "Targets of HTTP callbacks that are not called because they fail."),
        Family("gauge", "sinks_failing", "Sinks for which this node has a batch that failed and is not delivered yet."),
        Family("counter", "callback_addresses_refused_total", "HTTP callbacks to addresses that may not be called."),
        Family("counter", "executor_restarts_total", "Processes that make HTTP callbacks and ended unasked."),
    ),
    "The archive": (
        Family("gauge", "archive_lag_seconds", "How long finished jobs have waited for an archive that is out of reach."),
        Family("counter", "archive_dropped_total", "Jobs purged without the archive, which was out of reach while the disk was low."),
    ),
    "The API": (
        Family("counter", "http_requests_total", "Calls answered.", "method", "path", "status"),
        Family("histogram", "http_request_seconds", "From the last header to the answer, waits of claims included.", "method", "path"),
        Family("histogram", "call_turn_seconds", "How long calls waited for their turn, of those that had to."),
        Family("counter", "auth_refusals_total", "Calls refused for their token, or for want of one.", "code"),
        Family("counter", "quota_refusals_total", "Calls, and items of batches, refused for a limit of their tenant.", "quota"),
        Family("gauge", "http_connections", "Open client connections."),
        Family("counter", "http_connections_refused_total", "Connections beyond http.connections_max."),
        Family("counter", "http_claims_given_back_total", "Jobs given back because the answer did not reach its worker."),
    ),
    "The node": (
        Family("gauge", "ready", "1 while /readyz says so."),
        Family("gauge", "loop_lag_seconds", "The most that the event loop was late in the last second."),
        Family("gauge", "timers_loaded", "Timers in memory."),
        Family("gauge", "timers_due_backlog", "Timers that are due and not fired yet."),
        Family("counter", "audit_repairs_total", "Jobs found on disk and missing in memory; a bug unless zero."),
        Family("histogram", "fsync_seconds", "Flush of the write-ahead log to disk."),
        Family("gauge", "store_writable", "1 while new jobs are taken, 0 when the disk is too full."),
        Family("gauge", "store_bytes", "Size of the data on disk."),
        Family("gauge", "disk_free_bytes", "Free space where the data is."),
        Family("gauge", "backup_success_timestamp_seconds", "When this node last finished a backup; absent before the first."),
        Family("gauge", "certificate_end_timestamp_seconds", "When the first certificate of this node expires; 0: it has none."),
        Family("gauge", "build_info", "What runs here; always 1.", "version", "python", "native"),
    ),
    "The cluster": (
        Family("gauge", "groups_led", "Groups that this node leads, the meta group not counted."),
        Family("gauge", "groups_without_leader", "Groups of which this node reaches no leader, the meta group included."),
        Family("counter", "raft_elections_total", "Elections that this node won, hand-overs included."),
        Family("histogram", "commit_latency_seconds", "Proposal to durable on a majority, and applied."),
        Family("gauge", "replica_lag_entries", "The most that a connected follower of a group led here is behind."),
        Family("gauge", "peer_up", "1 while this node is connected to the other.", "peer"),
        Family("gauge", "clock_offset_seconds", "How far the other node's clock is ahead of this one's; absent if unknown.", "peer"),
    ),
}

FAMILIES: Final = {family.name: family for families in SECTIONS.values() for family in families}
