"""What each rule does on each route. Every route must name every rule, so that a new one of either cannot go unnoticed."""

from typing import NamedTuple

WORKS = "works"


class Rejected(NamedTuple):
    """The request fails with an error that matches `cause`, and no job runs."""

    cause: str


class NoMeaning(NamedTuple):
    reason: str


OWN_RETRIES = "retry_policy exact_delays retry_period wait_earns_attempts"
DEFAULT_RETRIES = "queue_policy function_policy"
RETENTIONS = "retention dead_retention"
REPEATS = "idempotency_key key_outlasts_retention"
CONFLICTS = "keep replace replace_payload longest_delay replaced_job_stays_gone"
KEY_LIMITS = "key_concurrency key_rate fair_keys key_order sleeper_frees_key sleeper_keeps_order"
WAITS = "signal early_signal wait_timeout wait_outlasts_deadlines wait_earns_attempts sleeper_frees_key sleeper_keeps_order"
CONTENT = "value_details labels large_payload large_result private_queue masked_target"
ATTEMPTS = f"{OWN_RETRIES} {DEFAULT_RETRIES} timeout"
ALL = f"{ATTEMPTS} start_deadline {RETENTIONS} {REPEATS} {CONFLICTS} {KEY_LIMITS} delay priority {WAITS} {CONTENT}"


def cells(*parts):
    """Return a route's cells from pairs of rules' names and their outcome. A later pair is an exception to the earlier ones."""
    return {name: outcome for names, outcome in parts for name in names.split()}


_EVERY_RULE = (ALL, WORKS)
_IN_A_FLOW = (
    _EVERY_RULE,
    (f"{CONFLICTS} {KEY_LIMITS}", Rejected("job_key|on_conflict|delay_s")),
    (REPEATS, Rejected("idempotency_key")),
    ("delay", Rejected("delay_s")),
    ("dead_retention", NoMeaning("A dead task stays for as long as its flow, which may be redriven.")),
)
_TEMPLATE = (
    _EVERY_RULE,
    (f"{CONFLICTS} {KEY_LIMITS}", Rejected("job_key|on_conflict|delay_s")),
    (REPEATS, Rejected("idempotency_key")),
    ("delay", Rejected("delay_s")),
)
_COPY = (
    _EVERY_RULE,
    (CONFLICTS, NoMeaning("on_conflict belongs to a request, and is not stored with the job that is copied.")),
    ("delay", NoMeaning("This copy is due now.")),
)
_REDRIVE = (
    _EVERY_RULE,
    (CONFLICTS, NoMeaning("A redrive ignores on_conflict on purpose.")),
    (REPEATS, NoMeaning("A redrive creates no job, and only a dead one can be redriven.")),
    ("start_deadline delay", NoMeaning("These concern the first attempt, which has started.")),
    ("masked_target", NoMeaning("A redrive takes no target, and the job is shown as on the route that created it.")),
)

TABLE = {
    "single": cells(_EVERY_RULE),
    "batch": cells(_EVERY_RULE),
    "function": cells(_EVERY_RULE),
    "callback": cells(
        _EVERY_RULE,
        ("function_policy value_details", NoMeaning("No Python handler runs a callback.")),
        ("large_result", NoMeaning("Only the start of a receiver's response is kept.")),
        (WAITS, NoMeaning("Only a worker's handler can start a wait.")),
        ("early_signal", Rejected("a callback, which cannot wait")),
    ),
    "outbox": cells(_EVERY_RULE),
    "celery": cells(
        _EVERY_RULE,
        (f"{OWN_RETRIES} {DEFAULT_RETRIES}", NoMeaning("Celery retries a task itself, with a new message.")),
        ("start_deadline", NoMeaning("Celery's worker applies a task's `expires`.")),
        (WAITS, NoMeaning("A Celery task has no waits.")),
        ("value_details", NoMeaning("Celery's serializer writes the arguments.")),
        (f"{RETENTIONS} key_outlasts_retention {CONFLICTS} labels masked_target", NoMeaning("Celery has no such option.")),
    ),
    "console": cells(
        _EVERY_RULE,
        (
            "retry_policy retry_period timeout start_deadline wait_outlasts_deadlines masked_target",
            NoMeaning("The form has no such field."),
        ),
        ("value_details", NoMeaning("The form takes JSON text.")),
        ("large_payload", Rejected("payload has .* bytes")),
    ),
    "flow": cells(
        _EVERY_RULE,
        (f"{OWN_RETRIES} replaced_job_stays_gone", Rejected("retry does not apply to a job that has tasks")),
        ("timeout start_deadline wait_outlasts_deadlines masked_target", Rejected("does not apply to a job that has tasks")),
        ("key_order sleeper_keeps_order", Rejected("flows cannot be ordered")),
        (
            "key_concurrency key_rate fair_keys sleeper_frees_key",
            NoMeaning("These limit claims, and a flow is never claimed. Its tasks have no key."),
        ),
        ("labels", NoMeaning("A flow's labels are its own, and its tasks have theirs.")),
    ),
    "flow_task": cells(*_IN_A_FLOW),
    "cleared_task": cells(
        *_IN_A_FLOW,
        ("start_deadline", NoMeaning("The task continues as the same job, whose first attempt has started.")),
        ("masked_target", NoMeaning("A clear takes no target, and the job is shown as on the route that created it.")),
    ),
    "parent": cells(
        _EVERY_RULE,
        ("keep", Rejected("fan_out cannot be used with on_conflict='keep'")),
        ("replace replace_payload longest_delay", NoMeaning("A closed parent that has children has started, so nothing replaces it.")),
    ),
    "open_parent": cells(_EVERY_RULE),
    "child": cells(_EVERY_RULE, (f"{CONFLICTS} {KEY_LIMITS}", Rejected("its parent's job_key|child cannot keep|cannot be ordered"))),
    "child_with_key": cells(
        _EVERY_RULE,
        (CONFLICTS, Rejected("a child cannot keep or replace")),
        ("key_order sleeper_keeps_order", Rejected("ordered_keys")),
        (f"{RETENTIONS} key_outlasts_retention", NoMeaning("A child stays while its parent is open. The route `child` closes it.")),
    ),
    "scheduled_run": cells(*_TEMPLATE),
    "changed_schedule": cells(*_TEMPLATE),
    "manual_run": cells(*_TEMPLATE, (f"{REPEATS} delay", WORKS)),
    "backfill": cells(*_TEMPLATE, (REPEATS, WORKS)),
    "crontab_line": cells(
        *_TEMPLATE,
        (DEFAULT_RETRIES, NoMeaning("Every line has a policy of its own.")),
        ("value_details large_payload masked_target", NoMeaning("A line's job is its command.")),
    ),
    "imported": cells(
        *_TEMPLATE, ("value_details", NoMeaning("An importer reads JSON or text.")), ("large_payload", Rejected("payload has .* bytes"))
    ),
    "change": cells(_EVERY_RULE, (CONFLICTS, Rejected("on_conflict")), (REPEATS, NoMeaning("A change creates no job."))),
    "bulk_run": cells(
        _EVERY_RULE,
        (f"{CONFLICTS} {REPEATS}", NoMeaning("These are decided when the job is created.")),
        ("delay", NoMeaning("The request ends the delay.")),
    ),
    "copy": cells(*_COPY),
    "bulk_copy": cells(*_COPY),
    "redrive": cells(*_REDRIVE),
    "dead_letter_redrive": cells(*_REDRIVE),
    "bulk_redrive": cells(*_REDRIVE),
    "signalled": cells(
        _EVERY_RULE,
        (f"{CONFLICTS} {REPEATS}", NoMeaning("These are decided when a job is created, and a signal creates none.")),
        ("start_deadline delay", NoMeaning("These concern the first attempt, which has started.")),
        ("masked_target", NoMeaning("A callback cannot wait.")),
    ),
}

# The options that no rule covers, and why.
OTHER_OPTIONS = {
    "queue tasks after when parent wait_for_children close_within_s": "These choose the route.",
    "timing window_s": "A window only allows a later start, so no behaviour shows that a job has lost it.",
    "requested_at data_interval": "Only one route has each of these.",
    "max_concurrency rate_per_s rate_burst lease_s weights late_after_s": "These apply to a queue as a whole, whatever its jobs have.",
    "retry_on count_every_response connect_when_due callback_rewrites": "These apply when the executor sends a callback.",
}
# The requests that change jobs or schedules, but give no job its options and make none run.
OTHER_ENDPOINTS = {
    *("DELETE /v1/jobs/{job_id}", "POST /v1/jobs:cancel", "POST /v1/jobs/{job_id}:discard", "POST /v1/jobs:discard"),
    *("POST /v1/queues/{queue}/dead-letters:discard", "POST /v1/schedules:preview", "DELETE /v1/schedules/{schedule}"),
    *("POST /v1/schedules/{schedule}:pause", "POST /v1/schedules/{schedule}:resume"),
}
