"""The metric families that a node exports. Both `/metrics` and the manual's list of metrics are generated from this table.

To add a metric, add a row here and a source of its samples (`Metrics.sources`).
"""

from __future__ import annotations

from typing import Final

PREFIX: Final = "wheelsched_"


class MetricFamily:
    """The definition of one Prometheus metric.

    `kind` is the Prometheus type, and `text` is the help text.
    `name` omits the `wheelsched_` prefix.
    `labels` are the label names, in the order in which samples give their values.
    """

    def __init__(self, kind: str, name: str, text: str, *labels: str) -> None:
        self.kind = kind
        self.name = name
        self.text = text
        self.labels = labels


_QUEUE: Final = ("tenant", "queue")
_PROBLEM: Final = (*_QUEUE, "problem")
_TASK: Final = (*_QUEUE, "task")

SECTIONS: Final = {
    "Lateness": (
        MetricFamily("histogram", "lateness_seconds", "Time from a job's fire_at to the start of its first attempt.", "class"),
        MetricFamily("counter", "tenant_first_starts_total", "First attempts of precise jobs.", "tenant"),
        MetricFamily("counter", "tenant_late_starts_total", "First attempts of precise jobs that were over 1 s late.", "tenant"),
        MetricFamily("counter", "priority_first_starts_total", "First attempts of precise jobs.", "priority"),
        MetricFamily("counter", "priority_late_starts_total", "First attempts of precise jobs that were over 5 s late.", "priority"),
        MetricFamily("gauge", "dispatch_lag_seconds", "Age of the oldest timer that is due but has not fired."),
        MetricFamily("histogram", "canary_lateness_seconds", "Lateness of canary jobs, which do not depend on workers."),
        MetricFamily("gauge", "canary_success_timestamp_seconds", "When this node last completed a canary job for the group.", "group"),
    ),
    "Jobs and attempts": (
        MetricFamily("counter", "jobs_created_total", "Jobs accepted."),
        MetricFamily("counter", "jobs_fired_total", "Jobs whose timer fired."),
        MetricFamily("counter", "jobs_finished_total", "Jobs finished, by final status.", *_QUEUE, "status"),
        MetricFamily("counter", "attempts_total", "Attempts finished, by outcome.", "outcome"),
        MetricFamily("gauge", "in_flight", "Attempts currently leased."),
        MetricFamily("histogram", "run_duration_seconds", "Duration of attempts, from claim to outcome."),
        MetricFamily("histogram", "claim_wait_seconds", "How long claims waited for their first job."),
        MetricFamily("counter", "lease_expired_total", "Attempts whose lease expired without a heartbeat."),
        MetricFamily("counter", "stale_completions_total", "Completions rejected because the worker had lost its lease."),
    ),
    "Queues": (
        MetricFamily("gauge", "queue_depth", "Unfinished jobs, by status.", *_QUEUE, "status"),
        MetricFamily("gauge", "queue_oldest_age_seconds", "How long the oldest QUEUED job has been due; absent if there is none.", *_QUEUE),
        MetricFamily("gauge", "queue_loading", "1 while due jobs are not loaded, and count as SCHEDULED; otherwise absent.", *_QUEUE),
        MetricFamily("gauge", "queue_paused", "1 while the queue is paused.", *_QUEUE),
        MetricFamily("gauge", "queue_waiting_workers", "Claim requests long-polling on this node.", *_QUEUE),
        MetricFamily("gauge", "queue_claim_age_seconds", "Time since this node's last poll (or startup); 0 during a long poll.", *_QUEUE),
        MetricFamily("gauge", "queue_problem_seconds", "How long the queue has had this problem; one node reports for all.", *_PROBLEM),
        MetricFamily("gauge", "queue_problem_jobs", "Jobs affected by the queue's problem; one node reports for all.", *_PROBLEM),
        MetricFamily("gauge", "dead_letters", "DEAD jobs currently stored.", *_QUEUE),
    ),
    "Tasks": (
        MetricFamily("counter", "task_attempts_total", "Attempts of jobs with a task label: succeeded or failed.", *_TASK, "outcome"),
        MetricFamily("counter", "task_dead_total", "Failed attempts that made their job DEAD.", *_TASK),
        MetricFamily("histogram", "task_duration_seconds", "Duration of attempts that succeeded or failed.", *_TASK),
    ),
    "Schedules": (
        MetricFamily("gauge", "schedules", "Schedules, by state (active or paused).", "state"),
        MetricFamily("counter", "catch_up_runs_total", "Runs created for missed occurrences."),
        MetricFamily("counter", "occurrences_skipped_total", "Occurrences that did not run, by reason.", "reason"),
        MetricFamily("gauge", "occurrences_due_backlog", "Occurrences that are due but have not been started or skipped yet."),
        MetricFamily("gauge", "time_zone_data_info", "Version of the time zone data; always 1.", "version"),
    ),
    "HTTP callbacks": (
        MetricFamily("counter", "callback_requests_total", "HTTP callbacks finished, by outcome.", "outcome"),
        MetricFamily("histogram", "callback_seconds", "Duration of HTTP callbacks, from claim to response."),
        MetricFamily("gauge", "callbacks_in_flight", "HTTP callbacks in progress."),
        MetricFamily("gauge", "callbacks_waiting", "HTTP callbacks that are due but have not been sent yet."),
        MetricFamily("gauge", "breaker_open", "Callback targets whose circuit breaker is open."),
        MetricFamily("gauge", "sinks_failing", "Sinks to which this node is retrying a failed batch of events."),
        MetricFamily("counter", "callback_addresses_refused_total", "HTTP callbacks blocked because their address is not allowed."),
        MetricFamily("counter", "executor_restarts_total", "Unexpected exits of the processes that send HTTP callbacks."),
    ),
    "Continuous backups": (
        MetricFamily(
            "gauge", "backup_lag_seconds", "Changes that a restore would lose, in groups that this node leads or nobody backs up."
        ),
        MetricFamily("gauge", "backup_lag_max_seconds", "The setting backups.lag_max_s, or 0 if continuous backups are off."),
        MetricFamily("gauge", "backup_groups_failing", "Groups led by this node whose last upload failed."),
        MetricFamily("counter", "backup_uploaded_bytes_total", "Bytes that this node has written to backups.url."),
    ),
    "Archive": (MetricFamily("gauge", "archive_lag_seconds", "How long expired jobs have been waiting for an unreachable archive."),),
    "HTTP API": (
        MetricFamily("counter", "http_requests_total", "HTTP requests served.", "method", "path", "status"),
        MetricFamily("histogram", "http_request_seconds", "Time from request headers to response, including long polls.", "method", "path"),
        MetricFamily("histogram", "call_turn_seconds", "Time that requests spent queued under load; excludes those that were not queued."),
        MetricFamily("counter", "auth_refusals_total", "Requests rejected for a missing, invalid or insufficient token.", "code"),
        MetricFamily("counter", "quota_refusals_total", "Requests and batch items rejected by a tenant limit.", "quota"),
        MetricFamily("gauge", "http_connections", "Open client connections."),
        MetricFamily("counter", "http_connections_refused_total", "Connections rejected because http.connections_max was reached."),
        MetricFamily("counter", "http_claims_given_back_total", "Jobs requeued because the claim response did not reach the worker."),
    ),
    "Node": (
        MetricFamily("gauge", "ready", "1 while /readyz reports ready, otherwise 0."),
        MetricFamily("gauge", "loop_lag_seconds", "Largest event loop delay in the last second."),
        MetricFamily("gauge", "timers_loaded", "Timers in memory."),
        MetricFamily("gauge", "timers_due_backlog", "Timers that are due but have not fired."),
        MetricFamily("counter", "audit_repairs_total", "Jobs found on disk but missing from memory; any value above 0 is a bug."),
        MetricFamily("histogram", "fsync_seconds", "Duration of write-ahead log fsyncs."),
        MetricFamily("gauge", "store_writable", "1 while new jobs are accepted, 0 while the disk is too full."),
        MetricFamily("gauge", "store_congested", "1 while new jobs are rejected because the disk cannot keep up with the writes."),
        MetricFamily("gauge", "store_damaged", "1 if the background check has found damage in this node's stored data."),
        MetricFamily("gauge", "store_bytes", "Size of the data on disk."),
        MetricFamily("gauge", "disk_free_bytes", "Free space on the disk that holds the data directory."),
        MetricFamily("gauge", "memory_used_bytes", "Memory of this machine's node processes and executors, without the page cache."),
        MetricFamily("gauge", "memory_limit_bytes", "Memory that they may use: the cgroup's limit, or else the machine's; 0 if unknown."),
        MetricFamily("gauge", "backup_success_timestamp_seconds", "When any node last finished a backup; absent before the first."),
        MetricFamily("gauge", "certificate_end_timestamp_seconds", "Earliest expiry of this node's TLS certificates; 0 if it has none."),
        MetricFamily(
            "gauge",
            "build_info",
            "Versions of wheelsched and Python, and whether compiled code is used; always 1.",
            "version",
            "python",
            "native",
        ),
    ),
    "Cluster": (
        MetricFamily("gauge", "groups_led", "Groups that this node leads, excluding the meta group."),
        MetricFamily("gauge", "groups_without_leader", "Groups for which this node cannot reach a leader, including the meta group."),
        MetricFamily("counter", "raft_elections_total", "Elections won by this node, including leadership transfers."),
        MetricFamily("histogram", "commit_latency_seconds", "Time from proposing a write until it is durable on a majority and applied."),
        MetricFamily("gauge", "replica_lag_entries", "Largest lag of a connected follower in the groups that this node leads."),
        MetricFamily("gauge", "node_degraded", "1 while this node may lead no group, because it is much worse than its peers."),
        MetricFamily("gauge", "peer_up", "1 while this node is connected to the peer.", "peer"),
        MetricFamily("gauge", "clock_offset_seconds", "How far the peer's clock is ahead of this node's; absent if unknown.", "peer"),
        MetricFamily("gauge", "data_ahead_seconds", "How far the stored data is ahead of the clock; 0 unless that is over a minute."),
        MetricFamily("gauge", "groups_at_zone_risk", "Groups that would lose their majority with one zone; 0 if no node names a zone."),
        MetricFamily("gauge", "groups_at_machine_risk", "Groups that would lose their majority with one machine; 0 if no node names one."),
        MetricFamily("gauge", "standby", "1 while this node is a standby node, which serves no callers."),
        MetricFamily(
            "gauge",
            "standby_lag_seconds",
            "Age of the oldest entry that a majority of a group's standby copies lacks, in the groups that this node leads.",
        ),
        MetricFamily("gauge", "era", "A number that grows with each promotion of the standby nodes; 0 until the first."),
    ),
}

FAMILIES: Final = {family.name: family for families in SECTIONS.values() for family in families}
