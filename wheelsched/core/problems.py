"""The table of problems. Each code is declared here once, and programs match it, so never rename one.

The nodes and `wheelsched check` read this table. `make generate` derives `TroubleCode`, the console's severities and the reference page.
"""

from __future__ import annotations

from typing import Final

from wheelsched.core.problem_kind import REDISCOVERY_MS, CheckReports, ProblemKind, ProblemList, ProblemWitness

QUEUE, TENANT, OVERVIEW, WARNINGS, CHECK = ProblemList
AT_ONCE, IF_IT_LASTS, NEVER = CheckReports
LEADERS, LOADED_LEADERS, NAMED_NODES, ALL_NODES, NOTICING_NODE = ProblemWitness

# fmt: off
_ROWS: Final = (
    ProblemKind(
        "paused", QUEUE, NEVER, ALL_NODES,
        "The queue is paused and has due jobs.",
        "docs/guides/queues.md#pause-a-queue", severity="warning",
    ),
    ProblemKind(
        "at-cap", QUEUE, AT_ONCE, LOADED_LEADERS,
        "A job has been due for 10 s, and the queue's `rate_per_s` or the queue's or tenant's `max_concurrency` has been reached.",
        "docs/reference/problems.md#wheelschedqueuegrows", severity="warning", alerts=("WheelschedQueueGrows",), means_busy="always",
    ),
    ProblemKind(
        "no-worker", QUEUE, IF_IT_LASTS, LOADED_LEADERS,
        "A job has been due for `late_after_s`, and no worker has polled in that time.",
        "docs/reference/problems.md#wheelschednoworker", severity="error", alerts=("WheelschedNoWorker", "WheelschedQueueGrows"),
        means_busy="if jobs are running",
    ),
    ProblemKind(
        "late", QUEUE, IF_IT_LASTS, LOADED_LEADERS,
        "A precise job has been due for `late_after_s`, although workers are polling or it is a callback.",
        "docs/reference/problems.md#wheelschedqueuegrows", severity="error", alerts=("WheelschedQueueGrows",), means_busy="always",
    ),
    ProblemKind(
        "key-blocked", QUEUE, AT_ONCE, LOADED_LEADERS,
        "Under `ordered_keys`, a due job has waited behind the same job for `late_after_s`.",
        "docs/reference/problems.md#wheelschedkeyblocked", severity="error", alerts=("WheelschedKeyBlocked",), means_busy="always",
    ),
    ProblemKind(
        "undecodable", QUEUE, AT_ONCE, ALL_NODES,
        "In the last two minutes, workers have snoozed jobs whose codec or key they lack.",
        "docs/reference/problems.md#wheelschedjobsundecodable", severity="error", alerts=("WheelschedJobsUndecodable",),
    ),
    ProblemKind(
        "payload-unavailable", QUEUE, AT_ONCE, ALL_NODES,
        "In the last two minutes, jobs were snoozed because their blobs could not be downloaded.",
        "docs/reference/problems.md#wheelschedpayloadsunavailable", severity="error", alerts=("WheelschedPayloadsUnavailable",),
    ),
    ProblemKind(
        "dying", QUEUE, NEVER, ALL_NODES,
        "Jobs died in the last 15 minutes. The check reports them as failed jobs instead.",
        "docs/reference/problems.md#wheelschedjobsdie", severity="warning", alerts=("WheelschedJobsDie",),
    ),
    ProblemKind(
        "overdue", CHECK, IF_IT_LASTS, LEADERS,
        "Work has waited for longer than `--overdue`, whatever the cause.",
        "docs/operate/monitoring.md#why-a-job-is-waiting",
    ),
    ProblemKind(
        "retrying", CHECK, AT_ONCE, LEADERS,
        "A job has failed at least twice in a row, first longer ago than `--overdue`, and is still being retried.",
        "docs/operate/on-call.md#2-find-the-jobs",
    ),
    ProblemKind(
        "at-quota", TENANT | CHECK, AT_ONCE, ALL_NODES,
        "A tenant has reached `max_pending` or `max_stored_bytes`, or a quota has rejected its jobs in the last minute.",
        "docs/operate/security.md#quotas-and-rate-limits", severity="error",
    ),
    ProblemKind(
        "callback-failing", TENANT | CHECK, IF_IT_LASTS, ALL_NODES,
        "The circuit breaker of one of a tenant's callback hosts is not closed.",
        "docs/guides/callbacks.md#circuit-breaker", severity="error", hidden_by_missing_node="everywhere",
    ),
    ProblemKind(
        "sink-behind", CHECK, IF_IT_LASTS, LEADERS,
        "A sink is further behind than `--overdue`, or its events expired before they were delivered.",
        "docs/guides/events.md#sinks-event-webhooks", hidden_by_missing_node="everywhere",
    ),
    ProblemKind(
        "incomplete", TENANT, IF_IT_LASTS, ALL_NODES,
        "A node is up but did not report its tenants, because it is overloaded or has not been upgraded.",
        "docs/reference/problems.md#wheelscheddispatchlate", severity="error",
    ),
    ProblemKind(
        "unavailable", CHECK, IF_IT_LASTS, ALL_NODES,
        "No node is available to the check.",
        "docs/reference/problems.md#wheelscheddown",
    ),
    ProblemKind(
        "not-checked", CHECK, AT_ONCE, ALL_NODES,
        "The check's token was rejected, a named queue does not exist, or the period has too many jobs to read.",
        "docs/operate/notifications.md#what-it-reports",
    ),
    ProblemKind(
        "token-expires", CHECK, AT_ONCE, LEADERS,
        "The check's own token, issued for 28 days or more, expires within a week.",
        "docs/operate/security.md#rotate-or-revoke-a-token",
    ),
    ProblemKind(
        "node-down", OVERVIEW | WARNINGS, IF_IT_LASTS, NAMED_NODES,
        "A member did not respond to the overview within 1 s. It is a warning if no node reaches it, which also happens during a restart.",
        "docs/reference/problems.md#wheelschednodemissing", severity="error", alerts=("WheelschedDown", "WheelschedNodeMissing"),
        rediscovery_ms=0, hidden_by_missing_node="nowhere",
    ),
    ProblemKind(
        "link-broken", WARNINGS, IF_IT_LASTS, NAMED_NODES,
        "Two running nodes cannot reach each other, or round trips between two active nodes exceed 300 ms.",
        "docs/reference/problems.md#wheelschedlinkbroken", alerts=("WheelschedLinkBroken",),
    ),
    ProblemKind(
        "not-ready", WARNINGS, IF_IT_LASTS, NAMED_NODES,
        "A node that has run for ten seconds is not ready, for example because of a restore's hold.",
        "docs/reference/problems.md#wheelschednotready", alerts=("WheelschedNotReady",),
    ),
    ProblemKind(
        "held", QUEUE | OVERVIEW, AT_ONCE, LEADERS,
        "The cluster was restored, or promoted with `--hold`, and awaits `wheelsched cluster release`.",
        "docs/operate/backups.md#restore-a-backup", severity="error", hidden_by_missing_node="nowhere",
    ),
    ProblemKind(
        "no-leader", OVERVIEW | WARNINGS, IF_IT_LASTS, LEADERS,
        "A group has no reachable leader. This also shows during an election.",
        "docs/reference/problems.md#wheelschednoleader", severity="error", alerts=("WheelschedNoLeader",), hidden_by_missing_node="nowhere",
    ),
    ProblemKind(
        "dispatch-late", OVERVIEW | WARNINGS, IF_IT_LASTS, NAMED_NODES,
        "A node is firing timers at least 1 s late, so jobs start late however many workers there are.",
        "docs/reference/problems.md#wheelscheddispatchlate", severity="error", alerts=("WheelschedDispatchLate",), warns_after_s=60,
    ),
    ProblemKind(
        "group-stalled", WARNINGS, AT_ONCE, NOTICING_NODE,
        "A canary job has been unfinished for 90 seconds.",
        "docs/reference/problems.md#wheelschedcanary", alerts=("WheelschedCanary",),
    ),
    ProblemKind(
        "disk-low", OVERVIEW | WARNINGS, AT_ONCE, NAMED_NODES,
        "A node is rejecting new jobs because its disk is nearly full.",
        "docs/reference/problems.md#wheelscheddiskfull", severity="error", alerts=("WheelschedDiskFull",),
    ),
    ProblemKind(
        "disk-slow", WARNINGS, AT_ONCE, NAMED_NODES,
        "A node's mean fsync takes 50 ms or more.",
        "docs/reference/problems.md#wheelscheddiskslow", alerts=("WheelschedDiskSlow",),
        warns_after_s=180,  # One slow fsync on an idle node is forgotten sooner.
    ),
    ProblemKind(
        "memory-high", WARNINGS, AT_ONCE, NAMED_NODES,
        "A machine's node processes and executors use more than 70% of the [memory that they may use](../operate/sizing.md#memory).",
        "docs/reference/problems.md#wheelschedmemoryhigh", alerts=("WheelschedMemoryHigh",),
        warns_after_s=30,  # The memory of a burst is returned sooner.
    ),
    ProblemKind(
        "store-damaged", WARNINGS, AT_ONCE, NAMED_NODES,
        "A node has found a damaged file.",
        "docs/reference/problems.md#wheelschedstoredamaged", alerts=("WheelschedStoreDamaged",),
    ),
    ProblemKind(
        "node-degraded", OVERVIEW | WARNINGS, AT_ONCE, ALL_NODES,
        "A node is [much worse than its peers](../operate/cluster.md#sick-nodes).",
        "docs/reference/problems.md#wheelschednodedegraded", severity="warning", alerts=("WheelschedNodeDegraded",),
    ),
    ProblemKind(
        "clock-off", OVERVIEW | WARNINGS, AT_ONCE, NAMED_NODES,
        "A node's clock differs from the majority's by more than 250 ms. If it is ahead, the node may be using the others' time instead.",
        "docs/reference/problems.md#wheelschedclock", severity="warning", alerts=("WheelschedClock",),
    ),
    ProblemKind(
        "data-ahead", OVERVIEW | WARNINGS, AT_ONCE, LEADERS,
        "The stored data is dated more than a minute in the future, because the clock is behind or a rewind needs confirming.",
        "docs/reference/problems.md#wheelscheddataahead", severity="error", alerts=("WheelschedDataAhead",),
        hidden_by_missing_node="nowhere",
    ),
    ProblemKind(
        "replica-behind", WARNINGS, IF_IT_LASTS, ALL_NODES,
        "A voter lacks more than 100,000 log entries.",
        "docs/reference/problems.md#wheelschedreplicabehind", alerts=("WheelschedReplicaBehind",),
    ),
    ProblemKind(
        "standby-behind", OVERVIEW | WARNINGS, AT_ONCE, ALL_NODES,
        "A group's [standby lag](../operate/regions.md#add-standby-nodes) is at least 60 s.",
        "docs/reference/problems.md#wheelschedstandbybehind", severity="warning", alerts=("WheelschedStandbyBehind",),
    ),
    ProblemKind(
        "zone-risk", OVERVIEW | WARNINGS, AT_ONCE, ALL_NODES,
        "Groups would lose their majority with one zone, now or once the draining nodes are empty.",
        "docs/reference/problems.md#wheelschedplacementrisk", severity="warning", alerts=("WheelschedPlacementRisk",),
    ),
    ProblemKind(
        "machine-risk", OVERVIEW | WARNINGS, AT_ONCE, ALL_NODES,
        "Groups would lose their majority with one machine, now or once the draining nodes are empty.",
        "docs/reference/problems.md#wheelschedplacementrisk", severity="warning", alerts=("WheelschedPlacementRisk",),
    ),
    ProblemKind(
        "archive-behind", WARNINGS, AT_ONCE, NOTICING_NODE,
        "Archiving has failed for two hours.",
        "docs/reference/problems.md#wheelschedarchivebehind", alerts=("WheelschedArchiveBehind",),
        rediscovery_ms=3_600_000 + REDISCOVERY_MS,  # The archive is written hourly.
    ),
    ProblemKind(
        "backup-behind", OVERVIEW | WARNINGS, AT_ONCE, ALL_NODES,
        "A group's [continuous backup](../operate/backups.md) lags by more than twice `backups.lag_max_s`.",
        "docs/reference/problems.md#wheelschedbackupbehind", severity="warning", alerts=("WheelschedBackupBehind",),
    ),
    ProblemKind(
        "backup-old", WARNINGS, AT_ONCE, NOTICING_NODE,
        "There is no continuous backup, and the last backup is two days old.",
        "docs/reference/problems.md#wheelschedbackupold", alerts=("WheelschedBackupOld",),
    ),
    ProblemKind(
        "certificate-expires", WARNINGS, AT_ONCE, NAMED_NODES,
        "The [renewal](../operate/security.md#renew-a-certificate) of a certificate or CA is overdue.",
        "docs/reference/problems.md#wheelschedcertificateexpires", alerts=("WheelschedCertificateExpires",),
    ),
    ProblemKind(
        "storage-foreign", WARNINGS, AT_ONCE, NOTICING_NODE,
        "`blobs.url` or `backups.url` belongs to another cluster, so this one deletes nothing there.",
        "docs/operate/storage.md#one-cluster-for-each-location",
    ),
    ProblemKind(
        "data-lost", WARNINGS, AT_ONCE, ALL_NODES,
        "A member has come back without its data.",
        "docs/operate/cluster.md#replace-a-node",
    ),
    ProblemKind(
        "node-abandoned", WARNINGS, AT_ONCE, ALL_NODES,
        "A dead node's replicas have moved, but it is still a member.",
        "docs/operate/cluster.md#drain-or-remove-a-node",
    ),
    ProblemKind(
        "replication-factor", WARNINGS, AT_ONCE, ALL_NODES,
        "The nodes' `cluster.replication_factor` is not in effect yet.",
        "docs/operate/cluster.md#change-the-replication-factor",
    ),
    ProblemKind(
        "zone-unset", WARNINGS, AT_ONCE, ALL_NODES,
        "Only some nodes have a `node.zone`.",
        "docs/operate/cluster.md#zones-and-machines",
    ),
    ProblemKind(
        "too-few-groups", WARNINGS, AT_ONCE, ALL_NODES,
        "There are more nodes than groups.",
        "docs/operate/backups.md#restore-into-more-groups",
    ),
    ProblemKind(
        "waiting-for-standby", WARNINGS, AT_ONCE, ALL_NODES,
        "`cluster.standby_lag_max_s` has stopped groups.",
        "docs/operate/regions.md#limit-the-loss",
    ),
    ProblemKind(
        "no-standby", WARNINGS, AT_ONCE, ALL_NODES,
        "`cluster.standby_lag_max_s` has no effect, because the cluster has no standby nodes.",
        "docs/operate/regions.md#limit-the-loss",
    ),
)
# fmt: on

PROBLEMS: Final = {kind.code: kind for kind in _ROWS}
# A node of a later release may report a code that this one does not know. It is reported at once, and cleared with the most caution.
_UNKNOWN: Final = ProblemKind("", WARNINGS, AT_ONCE, ALL_NODES, "", "docs/operate/monitoring.md#cluster-warnings")


def problem_kind(code: str) -> ProblemKind:
    return PROBLEMS.get(code, _UNKNOWN)
