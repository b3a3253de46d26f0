"""The description of each operation in `/openapi.json`, by `operationId`.

A route's `summary` says what it does. Its description adds what a caller could not guess from that: the statuses that it applies to, its
side effects, and what happens if it is repeated. `docs/api.md` has the full rules.
"""

from __future__ import annotations

from typing import Final

_BULK: Final = (
    " Select jobs with `job_ids` or `filter`. With `dry_run`, they are only counted. If the response has a `next_cursor`, send the request"
    " again with that `cursor`. It is safe to repeat a request."
)
_DEAD_LETTERS: Final = (
    " Select them with `job_ids`, or with `all` and optionally `error_contains`. With an `Idempotency-Key`, a repeated request returns the"
    " same response."
)
_CLAIM: Final = (
    " Waits up to `wait_s` for a job, and returns an empty list if there is none. Each claim starts an attempt, which the worker must"
    " complete, release or extend with a heartbeat before its lease expires. `completions` reports earlier jobs in the same request."
)
_STALE_LEASE: Final = " A token that does not belong to the job's current attempt gets 409 `stale-lease`."

DESCRIPTIONS: Final = {
    "jobs_create": (
        "A 201 means that the job has been fsynced on a majority of replicas. It is due now unless it has `run_at` or `delay_s`. Send an"
        " `Idempotency-Key` to make retries safe: the same key and body return the original job with 200, and a different body gets 422."
    ),
    "jobs_list_jobs": (
        "Jobs are listed oldest first, unless `order` is set. Filters that are not indexed can leave a page short or empty, so continue"
        " until `next_cursor` is null."
    ),
    "jobs_search": (
        "Matches ids that end with `text`, if it has at least 8 digits, and job keys that equal it. Each request scans a limited number of"
        " jobs, and `is_exact` says whether the result is complete."
    ),
    "jobs_create_batch": (
        "The response is 200 even if some jobs are rejected, so check each result's `status`. Results are in request order. Give each job"
        " an `idempotency_key` to make retries safe."
    ),
    "jobs_get": (
        "Reads are never stale. With `wait_s`, the response is sent as soon as the job is final. It is also sent when the time is up or"
        " the node shuts down, so check `status`."
    ),
    "jobs_patch": (
        "Changes only the given fields. A job in any other status gets 409 `job-not-scheduled`. Send the job's `ETag` as `If-Match` to"
        " guard against concurrent changes."
    ),
    "jobs_delete": (
        "A waiting job becomes CANCELLED, with 200. A running job becomes CANCEL_REQUESTED, with 202, and its worker finds out from its"
        " next heartbeat. A job that has finished in another way gets 409 `job-finished`."
    ),
    "jobs_attempts": (
        "Each attempt has its worker, its start and end, its outcome and any error. The outcome of an attempt in progress is `running`."
    ),
    "jobs_events": "Returns up to the newest 10,000 transitions, each with its time, the job's version and who caused it.",
    "jobs_payload": (
        "Returns the payload as an attachment. For a job with a `payload_ref`, it returns the blob's content. In a private queue, this"
        " needs the `operate` scope."
    ),
    "jobs_result": "Returns the result as an attachment, or 404 if the job has none. In a private queue, this needs the `operate` scope.",
    "jobs_waiting": (
        "Returns the reasons, such as a paused queue or a concurrency limit, and how many QUEUED jobs are ahead. A finished job has no"
        " reasons."
    ),
    "jobs_run": (
        "Applies to a SCHEDULED or RETRYING job. A QUEUED or RUNNING job is returned unchanged, and any other gets 409 `job-finished`."
    ),
    "jobs_redrive": (
        "The job keeps its id, idempotency key and history. Its attempt numbers continue, but `max_attempts` counts from the redrive."
    ),
    "jobs_clear": (
        "Reruns the listed `tasks`, and with `following` also those downstream of them. Without `tasks`, it reruns every task that"
        " finished without succeeding. An unfinished task gets 409 `task-running`."
    ),
    "jobs_discard": (
        "With `finished`, a SUCCEEDED, CANCELLED or SKIPPED job is deleted too. Any other status gets 409 `job-finished`, and for 24 hours"
        " so does a create with the deleted job's idempotency key."
    ),
    "jobs_cancel_many": "Waiting jobs become CANCELLED, and running jobs CANCEL_REQUESTED." + _BULK,
    "jobs_run_many": "Applies to SCHEDULED and RETRYING jobs." + _BULK,
    "jobs_redrive_many": "`spread_s` makes the jobs due at even intervals instead of all at once." + _BULK,
    "jobs_discard_many": "Applies to DEAD jobs, and with `finished` also to SUCCEEDED, CANCELLED and SKIPPED ones." + _BULK,
    "queues_dead_letter_groups": (
        "Jobs are grouped by queue and by the first line of their error, ignoring numbers and ids. The largest group comes first. To"
        " redrive or discard a group, use its `error_group` in a bulk action's filter."
    ),
    "queues_overview": (
        "Covers the whole tenant, with the most serious problems first. It uses whichever nodes are reachable, so it works without a"
        " quorum. A tenant with more than 250 queues has it cached for longer, up to 10 s."
    ),
    "queues_list_workers": (
        "Covers the workers that sent a `worker` name in a claim or that hold a lease, ordered by name. After a node restarts, its idle"
        " workers reappear with their next claim."
    ),
    "queues_list_queues": "Each queue has its depth, lateness and settings. The list for `order=trouble` is cached for a few seconds.",
    "queues_get": (
        "`depth` counts jobs by status and priority, `lateness` covers the last 5 minutes, and `trouble` lists the queue's current"
        " problems."
    ),
    "queues_put": (
        "Omitted settings return to their defaults. The queue is created if it does not exist, but jobs and claims also create it, so this"
        " request is optional."
    ),
    "queues_delete": (
        "A queue that is private or in use gets 409 `queue-in-use`, even if it has only finished jobs. A later job or claim creates the"
        " queue again, with default settings."
    ),
    "queues_history": (
        "Each series has 360 values, 10 s apart. They are kept in memory, so a node loses its share of them when it restarts."
    ),
    "queues_pause": "Claims stop on every node within a second. Running jobs continue, and jobs can still be created and become due.",
    "queues_resume": "Claims resume on every node within a second, including those of the jobs that became due during the pause.",
    "queues_dead_letters": (
        "A job is DEAD if it ran out of attempts or failed fatally. It is kept for 90 days, or until it is redriven or discarded."
    ),
    "queues_redrive": "Redrives the queue's DEAD jobs, and returns how many there were." + _DEAD_LETTERS,
    "queues_discard": "Deletes the queue's DEAD jobs permanently, and returns how many there were." + _DEAD_LETTERS,
    "claims_claim_queue": "Leases up to `max` due jobs to the caller." + _CLAIM,
    "claims_claim_queues": "Leases up to `max` due jobs to the caller, from any of `queues`." + _CLAIM,
    "attempts_heartbeat": (
        "The new lease counts from now. If the response has `cancel_requested`, the worker should stop and complete the attempt as"
        " `cancelled`." + _STALE_LEASE
    ),
    "attempts_complete": (
        "Reports the outcome. If the job will be retried, the response has `next_attempt_at`. Repeating the same outcome returns the same"
        " response until a newer attempt exists." + _STALE_LEASE
    ),
    "attempts_release": (
        "Use this when a worker shuts down, or with `delay_s` to snooze a job that is waiting for something. If cancellation was"
        " requested, the job becomes CANCELLED instead. A repeated release gets 409 `stale-lease`."
    ),
    "attempts_heartbeat_batch": (
        "Each item acts as a single heartbeat. The response is 200 even if some fail, so check each result's `status`. Results are in"
        " request order."
    ),
    "attempts_complete_batch": (
        "Each item acts as a single completion. Results are in request order, with an HTTP status in `status` and the job's status in"
        " `job_status`. The response is 200 even if some items fail."
    ),
    "schedules_create": (
        "A schedule creates jobs from `job_template`, on a `cron` expression, at the interval `every_s`, or with neither only on demand."
        " An existing name gets 409 `name-taken`; use PUT to create or replace."
    ),
    "schedules_list_schedules": (
        "Filter by the runs' `queue` or by a name `prefix`. `recent` adds that many of each schedule's latest runs."
    ),
    "schedules_put_batch": (
        "Each item acts as a PUT. The response is 200 even if some are rejected, so check each result's `status`. Results are in request"
        " order."
    ),
    "schedules_preview": (
        "Returns `count` occurrences later than `after`, and any warnings about the definition. `name` and `job_template` are optional."
    ),
    "schedules_get": (
        "Besides the definition, the response has the next five occurrences, the last run, a description in English and any warnings."
    ),
    "schedules_put": (
        "An identical definition creates no new version and fires nothing. Omitted fields return to their defaults, except `paused`. Send"
        " `If-None-Match: *` to create the schedule only if it does not exist."
    ),
    "schedules_patch": (
        "Changes only the given fields, and null resets a field to its default. Send the schedule's `ETag` as `If-Match` to guard against"
        " concurrent changes."
    ),
    "schedules_delete": (
        "The SCHEDULED job of the next occurrence is removed, not marked CANCELLED. Runs that have already started continue."
    ),
    "schedules_pause": (
        "Removes the job of the next occurrence, and no occurrence runs until the schedule is resumed. Pausing a paused schedule changes"
        " nothing."
    ),
    "schedules_resume": "The schedule continues with its next occurrence. Use a backfill to run those that fell within the pause.",
    "schedules_backfill": (
        "Creates a run for each occurrence in the range that has no job, subject to the schedule's `overlap` policy. With `dry_run`, it"
        " only counts them."
    ),
    "schedules_start_run": (
        "The run is due now unless it has `run_at` or `delay_s`, and may have its own payload. Send an `Idempotency-Key` to make retries"
        " safe. With `overlap: forbid`, the request can get 409 `concurrency-limit`."
    ),
    "schedules_list_runs": "`jobs` has the runs. `skipped` has the occurrences in the same time range that have no job, with the reasons.",
    "schedules_forecast": (
        "The range is one day by default, and seven at most. `top` lists only each minute's busiest queues, and sums the rest. Responses"
        " are cached for up to 60 s."
    ),
    "schedules_reload_zones": (
        "Send this after installing new time zone data. The response lists the zones that changed, and counts the upcoming runs that moved."
    ),
    "cluster_get": (
        "A single node is a cluster of one. `warnings` says why the cluster would not survive the loss of a zone or machine, and `settled`"
        " is true when no replica is being moved."
    ),
    "cluster_promote": (
        "A planned promotion needs the active side, and loses nothing. With `force`, it works without that side, but loses the writes that"
        " the standby nodes have not received. An unsafe promotion gets 400 and changes nothing. After 503 or 504, repeat the request."
    ),
    "cluster_add_node": (
        "Register the node before you start it; replicas then move to it in the background. Set `standby` for a standby node, or `replace`"
        " for a node that lost its data and is rejoining under the same name."
    ),
    "cluster_remove_node": (
        "The replicas move in the background. Use `force` if the node is already gone, in which case its groups may be left with fewer"
        " replicas."
    ),
    "cluster_drain_node": (
        "The node remains a member, and keeps any replica that no other node can take. Follow the progress with `GET /v1/cluster`."
    ),
    "cluster_transfer": "The transfer happens in the background and can fail, so check the group's leader with `GET /v1/cluster`.",
    "blobs_upload": (
        "A blob is a payload that is too large to store with its job. The body may have any content type. The blob is kept for 48 hours,"
        " and for as long as a job or schedule references it. A cluster without `blobs.url` returns 404."
    ),
    "blobs_download": (
        "A worker sends this for a claimed job that has a `payload_ref` instead of a payload. A blob that is unknown, deleted or another"
        " tenant's gets 404."
    ),
    "callbacks_list_targets": (
        "A target is a scheme, host and port that callbacks are sent to. The list combines all nodes, and shows each target's worst state."
    ),
    "callbacks_reset": "Callbacks to the target resume at once, without waiting for the next probe.",
    "callbacks_signing_secrets": "Each host has its own secrets, listed newest first. There are two during the overlap after a rotation.",
    "callbacks_rotate": (
        "Callbacks are signed with both the old and the new secret for `overlap_s`. At most two are valid at once, so after a 504, read"
        " the secrets before you rotate again."
    ),
    "events_read": (
        "Pass each response's `next_cursor` to the next request, on any node. `wait_s` waits for an event if there is none yet. If events"
        " after the cursor have expired, the request gets 410 `cursor-expired`."
    ),
    "sinks_list_sinks": "A sink is an event webhook: the cluster pushes batches of the tenant's events to its URL.",
    "sinks_get": "`lag_s` says how far behind delivery is, and `last_error` why the current batch has not been delivered.",
    "sinks_put": (
        "The cluster pushes batches of events to `url`, optionally only those of some `types` and `queues`. A new sink receives the events"
        " from now on."
    ),
    "sinks_delete": "Delivery stops, and the sink's position is lost. The events remain in the feed.",
    "clock_clock": "Only a node started with `wheelsched dev --clock virtual` has a virtual clock. Any other returns 404.",
    "clock_advance": (
        "Fires every timer in the range in order, and responds when nothing more is due. It does not wait for workers. A node without a"
        " virtual clock returns 404."
    ),
    "backups_take": (
        "`path` is a directory on the node that receives the request, or an `s3://`, `gs://` or `az://` URL. The cluster keeps serving"
        " meanwhile."
    ),
    "backups_list_backups": (
        "Includes any backup that is still being written. It does not look at the bucket or directory, or at other nodes."
    ),
    "backups_release_hold": (
        "A cluster on hold runs no jobs, so that you can inspect or cancel them first. `was_held` is false if it was not on hold."
    ),
    "node_livez": "Use this as a liveness probe. It does not depend on other nodes.",
    "node_readyz": (
        "Use this as a readiness probe. A node is ready if it is not cut off from the cluster, has loaded its timers, can write to its"
        " store and has an accurate clock. Otherwise it returns 503."
    ),
    "node_status": (
        "This is for troubleshooting, and describes only the node that receives the request. It needs no token if `http.open_metrics` is"
        " set."
    ),
    "node_metrics": (
        "Returns this node's metrics in Prometheus's text format, so scrape every node. It needs no token if `http.open_metrics` is set. A"
        " port that several processes share returns 404."
    ),
    "node_openapi": "Returns the OpenAPI 3.1 description of the API that this node serves.",
    "console_file": "Serves the console's page and its files, or 404 if `http.console` is false.",
    "session_get": (
        "Returns the token's name, tenant, scopes and queues. `tenant` is null for a cluster token, and `auth` is `none` if authentication"
        " is off."
    ),
    "session_log_in": (
        "The console uses this. The cookie is valid on every node for 12 hours, and an `Authorization` header takes precedence over it."
    ),
    "session_log_out": "The token that was used to log in stays valid.",
    "audit_list_entries": (
        "There is an entry for each request that needed the `operate` or `admin` scope and changed something. A tenant sees its own"
        " entries, and a cluster token without `Wheelsched-Tenant` sees all."
    ),
    "tokens_create": (
        "`scopes` says what the token may do, and `queues` can restrict it to some queues. Only a cluster token may set another `tenant`,"
        " or null to create a cluster token."
    ),
    "tokens_list_tokens": (
        "A cluster token without `Wheelsched-Tenant` sees every tenant's tokens, and the cluster tokens. `last_used_at` is rounded to the"
        " hour."
    ),
    "tokens_revoke": "Its open long polls end with 401. A token that is already revoked, or is another tenant's, gets 404.",
    "tokens_rotate": (
        "The new token has the same name, scopes and queues, and its secret is shown only in this response. The old one stays valid for"
        " `overlap_s`, unless it expires sooner."
    ),
    "tenants_list_tenants": "Each tenant has its settings and its current `usage`. While a group has no leader, `usage` is omitted.",
    "tenants_get": "Returns the tenant's settings and current usage. A tenant token gets 404 for any other tenant.",
    "tenants_put": (
        "Omitted settings return to their defaults. Limits apply across the whole cluster; null means no limit. A tenant that is being"
        " deleted gets 409 `name-taken`."
    ),
    "tenants_delete": (
        "The tenant's tokens stop working at once, and its schedules, jobs, history and settings are deleted in the background. The"
        " `default` tenant always exists."
    ),
}
