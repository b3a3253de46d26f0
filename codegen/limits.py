"""Writes the manual's tables of limits and retention periods from the constants that the node enforces."""

from __future__ import annotations

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.core import limits
from wheelsched.core.settings import Settings
from wheelsched.model import audit, blobs
from wheelsched.services.jobs.linked_jobs import CHILDREN_CHECKED_MAX
from wheelsched.services.queues import QUEUES_MAX, QUEUES_OF_TENANT_MAX

_DAY_S = 86_400


def files() -> GeneratedFiles:
    rows = [
        [
            "A payload, result or checkpoint, as JSON",
            f"{_size(limits.PAYLOAD_BYTES_DEFAULT)}. `limits.payload_bytes` can raise it to {_size(limits.PAYLOAD_BYTES_MAX)}. "
            "The SDKs store a larger payload or result as a blob.",
        ],
        [
            "A result or checkpoint that a [codec](../guides/encryption.md) has encoded",
            f"Twice `limits.payload_bytes`, but at most {_size(limits.PAYLOAD_BYTES_MAX)}.",
        ],
        [
            "A [blob](../guides/jobs.md#large-payloads)",
            f"{_size(limits.BLOB_BYTES_MAX)}, or {_size(limits.REPLICATED_BLOB_BYTES_MAX)} on a cluster without `blobs.url`",
        ],
        [
            "A job's [steps](../guides/steps.md#results-and-checkpoints)",
            f"Results beyond the checkpoint's first {_size(limits.STEPS_INLINE_BYTES)} become blobs, at most {limits.STEP_BLOBS_MAX:,}. "
            "The names stay in the checkpoint, which has room for about a thousand short ones.",
        ],
        ["A request", f"{_size(limits.REQUEST_BYTES_MAX)}, and {_size(limits.HEADER_BYTES_MAX)} of headers"],
        ["A batch request", f"{_size(limits.BATCH_BYTES_MAX)} and {limits.BATCH_ITEMS_MAX:,} items"],
        ["Nesting of JSON", f"{limits.DEPTH_MAX} levels"],
        ["A job's delay", f"{limits.DELAY_S_MAX / _DAY_S:g} days"],
        ["A job's labels", f"{limits.LABELS_MAX}"],
        ["The text of a search by payload or error", f"{limits.SEARCH_TEXT_LENGTH_MAX} characters"],
        ["An attempt's timeout", f"{limits.TIMEOUT_S_MAX / _DAY_S / 365:g} years, which stands for no limit"],
        ["An attempt's progress", _size(limits.PROGRESS_BYTES_MAX)],
        ["An attempt's error", f"{_size(limits.ERROR_BYTES_MAX)}. A longer one is truncated."],
        [
            "An attempt's log",
            f"{_size(limits.LOG_BYTES_MAX)}, counting {limits.LOG_LINE_OVERHEAD_BYTES} bytes more for each line, "
            f"and {_size(limits.LOG_MESSAGE_BYTES_MAX)} for one message. A longer log or message loses its middle.",
        ],
        [
            "A [batch handler](../guides/batches.md)",
            f"{limits.HANDLER_BATCH_JOBS_MAX:,} jobs, and a wait of {limits.HANDLER_BATCH_WAIT_S_MAX} seconds",
        ],
        [
            "A job's [waits and signals](../guides/steps.md#sleep-or-wait-for-a-signal)",
            f"{limits.WAITS_MAX:,} names of {limits.WAIT_NAME_LENGTH_MAX} characters, and {limits.BACKOFF_S_MAX / _DAY_S:g} days each. "
            "All values together must fit the payload limit.",
        ],
        ["A flow's tasks", f"{limits.FLOW_TASKS_MAX}, and {_size(limits.FLOW_BYTES_MAX)} in total"],
        ["A parent's children", f"{limits.CHILDREN_MAX:,}"],
        [
            "The children that a [restricted token](http.md#tokens-restricted-to-queues) can cancel at once",
            f"{CHILDREN_CHECKED_MAX:,} on each node",
        ],
        ["The queues of all tenants", f"{QUEUES_MAX:,}"],
        ["A tenant's queues", f"{QUEUES_OF_TENANT_MAX:,}"],
        ["A tenant's tokens", f"{limits.TOKENS_MAX:,}"],
        ["A tenant's sinks", f"{limits.SINKS_MAX:,}"],
    ]
    yield markdown_file("docs/reference/limits.md", {"limits": markdown_table(["item", "limit"], rows), "retention": _retention_table()})


def _retention_table() -> str:
    rows = [
        ["A finished job", f"{_period(limits.RETENTION_MS_DEFAULT)}, or its queue's `retention_s`, unless it has its own"],
        ["A dead letter", f"At least {_period(limits.DEAD_RETENTION_MS)}, unless it is redriven or discarded, or has `dead_retention_s`"],
        ["A job with its own retention", f"That long, but at least {limits.JOB_RETENTION_MS_MIN // 1000} seconds"],
        ["Your own idempotency key", f"At least {_period(limits.KEEP_KEYED_MS)}"],
        ["An idempotency key that the SDK generated", f"At least {_period(limits.KEEP_RETRY_KEYED_MS)} from its job's creation"],
        ["An uploaded blob that no job uses", f"It can be attached to a job for {_period(blobs.NAMED_WITHIN_MS)}."],
        ["An [event](../guides/events.md) in the feed", f"{_period(Settings().feed.keep_s * 1000)}, or `feed.keep_s`"],
        ["An entry in the audit log", _period(audit.KEPT_MS)],
    ]
    return markdown_table(["item", "how long it is kept"], rows)


def _period(period_ms: float) -> str:
    seconds = period_ms / 1000
    if seconds > _DAY_S:
        return f"{seconds / _DAY_S:g} days"
    return f"{seconds / 3600:g} hours" if seconds > 3600 else f"{seconds / 60:g} minutes"


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:g} MiB" if size_bytes >= 2**20 else f"{size_bytes / 2**10:g} KiB"
