"""The options of a new job, `NewJob`, and their form in a request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any, Final, TypedDict

import msgspec

from wheelsched.client.calls import given
from wheelsched.client.codec import Codec
from wheelsched.client.durations import Seconds, in_seconds, seconds
from wheelsched.client.encoding import encode_json, encode_object, encode_plain_object, format_instant, wrong_argument
from wheelsched.client.payload_details import add_details_label
from wheelsched.core.schemas.enums import OnConflictName, ParentWhenName, PriorityName


class RetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """How a job is retried after a failed attempt. A field that is None uses the server's default.

    Attributes:
        max_attempts: The total number of attempts, including the first. The default is 6.
        initial_backoff_s: The longest wait before the first retry. The limit grows with each retry. The default is 10.
        max_backoff_s: The longest wait before any retry. The default is 600, but there is none with `jitter=False`.
        for_s: Retry for this long after the first attempt starts, however many attempts that takes. It replaces `max_attempts`.
        delays_s: The exact wait before each retry, instead of the backoffs and `factor`. It has up to 99 items. The job gets one attempt
            more than that, unless you give `max_attempts` or `for_s`, and then the last wait repeats.
        factor: How much the wait grows with each retry, from 1 to 100. The default is 2.
        jitter: Whether each wait is random, between 0 and its full length. The default is True, or False with `delays_s`.
    """

    max_attempts: int | None = None
    initial_backoff_s: Seconds | None = None
    max_backoff_s: Seconds | None = None
    for_s: Seconds | None = None
    delays_s: Sequence[Seconds] | None = None
    factor: float | None = None
    jitter: bool | None = None


class WorkOptions(TypedDict, total=False):
    """Options for a job, or for each run of a schedule. None uses the server's default.

    Attributes:
        payload_ref: A blob from `put_blob`, to use instead of a payload.
        window_s: Lets the job start at any time within this many seconds after it is due.
        priority: `critical`, `default` or `bulk`.
        target: Calls a URL instead of waiting for a worker, as in `{"type": "http", "url": "https://example.com/paid"}`. Add `body` to
            send that text instead of a payload.
        tasks: Makes the job a flow. Maps each task's name to its `after`, `when`, `queue`, `payload` and any of these options.
        retry: A `RetryPolicy`, or a mapping with the same fields.
        timeout_s: The time limit for one attempt. The default is 3,600, or 30 for a callback.
        start_deadline_s: The job becomes SKIPPED if its first attempt has not started this long after it was due.
        retention_s: How long the job is kept after it has succeeded, or was cancelled or skipped. The default is its queue's retention.
        dead_retention_s: How long it is kept as a dead letter. The default is 90 days.
        labels: Up to 16 pairs of strings to search by.
    """

    payload_ref: str | None  # instead of a payload: what `put_blob` gave
    window_s: Seconds | None
    priority: PriorityName | None
    target: Mapping[str, Any] | None
    tasks: Mapping[str, Mapping[str, Any]] | None
    retry: RetryPolicy | Mapping[str, Any] | None
    timeout_s: Seconds | None
    start_deadline_s: Seconds | None
    retention_s: Seconds | None
    dead_retention_s: Seconds | None
    labels: Mapping[str, str] | None


class JobOptions(WorkOptions, total=False):
    """Options for creating a job, in addition to `WorkOptions`. Without `run_at` or `delay_s`, the job is due at once.

    Attributes:
        run_at: When the job is due, as a datetime or RFC 3339 string with a time zone.
        delay_s: Seconds until the job is due. Pass this or `run_at`, not both.
        idempotency_key: Makes the job unique: a repeated create with this key returns the first job. This is not the `job.idempotency_key`
            that a handler sees.
        job_key: Your name for what the job is about, such as `invoice-7`. It is scoped to the queue.
        on_conflict: What to do if an unfinished job of this task has this `job_key`. `allow` (the default) adds one, `keep` returns the
            existing one, `replace` cancels the waiting ones, and `replace_payload` also keeps their earliest `fire_at`.
        max_delay_s: With `on_conflict="replace"`, the job is due at most this long after the first request that it replaces.
        parent: Makes the job a child of the job with this id. Its `idempotency_key` is then scoped to that parent.
        wait_for_children: Makes the job a parent, which is due once it is closed and none of its children is unfinished.
        close_within_s: A parent becomes DEAD unless it is closed within this many seconds. The default is 3,600.
        when: A parent runs if all its children have `succeeded`, and otherwise becomes DEAD. With `ended`, it runs in any case.
    """

    run_at: datetime | str | None
    delay_s: Seconds | None
    idempotency_key: str | None
    job_key: str | None
    on_conflict: OnConflictName | None
    max_delay_s: Seconds | None
    parent: str | None
    wait_for_children: bool | None
    close_within_s: Seconds | None
    when: ParentWhenName | None


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of `WorkOptions`. None uses the server's default."""

    payload_ref: str | None = None
    window_s: Seconds | None = None
    priority: PriorityName | None = None
    target: Mapping[str, Any] | None = None
    tasks: Mapping[str, Mapping[str, Any]] | None = None
    retry: RetryPolicy | Mapping[str, Any] | None = None
    timeout_s: Seconds | None = None
    start_deadline_s: Seconds | None = None
    retention_s: Seconds | None = None
    dead_retention_s: Seconds | None = None
    labels: Mapping[str, str] | None = None


class _TimedWork(Work, frozen=True, kw_only=True):
    run_at: datetime | str | None = None
    delay_s: Seconds | None = None
    idempotency_key: str | None = None
    job_key: str | None = None
    on_conflict: OnConflictName | None = None
    max_delay_s: Seconds | None = None
    parent: str | None = None
    wait_for_children: bool | None = None
    close_within_s: Seconds | None = None
    when: ParentWhenName | None = None


class NewJob(_TimedWork, frozen=True):
    """One job to create with `jobs.create_many`. The keyword arguments are described in `JobOptions` and `WorkOptions`.

    Attributes:
        queue: The queue to add the job to.
        payload: Any JSON value.
    """

    queue: str
    payload: Any = None

    def body(self) -> dict[str, Any]:
        """Return the fields of the request, without the idempotency key. Raises ValueError or TypeError for an invalid field."""
        return with_payload(self._options(), self.payload)

    @property
    def payload_raw(self) -> bytes:
        """The payload as the JSON that will be sent."""
        return encode_json(self.payload)

    def replace(self, **changes: Any) -> NewJob:
        """Return a copy in which the fields named in `changes` have new values."""
        return msgspec.structs.replace(self, **changes)

    def _with_options(self, options: Mapping[str, Any]) -> NewJob:
        """Return a copy with a schedule's own options. Labels are merged, because the worker may need the job's to route and decode it."""
        if self.labels and "labels" in options:
            options = {**options, "labels": {**self.labels, **options["labels"]}}
        return msgspec.structs.replace(self, **options)

    @property
    def _codec(self) -> Codec | None:
        """The codec that has already encoded the job's payloads, if a task has made it."""
        return None

    @property
    def _time_zone(self) -> str | None:
        """The time zone of the task that has made the job, or of its app."""
        return None

    @property
    def _decorator_options(self) -> Mapping[str, Any] | None:
        """The options in the decorator of the task that has made the job, or None if no task has."""
        return None

    def _options(self) -> dict[str, Any]:
        members: dict[str, Any] = {"queue": self.queue}
        if self.run_at is not None or self.delay_s is not None:
            members |= time_of(self.run_at, self.delay_s)
        if self.job_key is not None or self.on_conflict is not None or self.max_delay_s is not None:
            members |= given(job_key=self.job_key, on_conflict=self.on_conflict, max_delay_s=self.max_delay_s)
        if self.parent is not None or self.wait_for_children or self.close_within_s is not None or self.when is not None:
            members |= given(
                parent=self.parent, wait_for_children=self.wait_for_children, close_within_s=self.close_within_s, when=self.when
            )
        if (work := _work_values(self)) != _NO_WORK:
            options = {name: value for name, value in zip(_CONVERTED, work, strict=True) if value is not None}
            members |= work_of(options)
        if self.labels is not None:
            members["labels"] = self.labels
        return members

    def _encode(self) -> bytes:
        """Return `body()` as JSON."""
        members = self._options()
        if self.payload is not None:
            members["payload"] = self.payload
        return encode_plain_object(members) or self._encode_members(members)

    def _encode_members(self, members: dict[str, Any]) -> bytes:
        """Encode a job that has a value which is not plain JSON."""
        if isinstance(queue := members["queue"], NewJob) or is_function(queue):
            raise TypeError(
                f"a job needs a queue's name, not {'a function' if callable(queue) else 'a call'}; write function.delay(...), "
                "await function.delay_async(...) or client.jobs.create_many([function.new(...)]), or for a parent, function.fan_out(...)"
            )
        return encode_object(with_payload(members, self.payload))


WORK: Final = Work.__struct_fields__
# Labels need no conversion, and are the only one of these options that every call of a function has.
_CONVERTED: Final = tuple(name for name in WORK if name != "labels")
_work_values, _NO_WORK = attrgetter(*_CONVERTED), (None,) * len(_CONVERTED)


def is_function(queue: object) -> bool:
    """Return whether a function was passed as a queue. A callable that has a JSON encoding, such as an enum's member, is a name."""
    if not callable(queue):
        return False
    try:
        encode_json(queue)
    except TypeError:
        return True
    return False


def job_from_fields(fields: Mapping[str, Any]) -> NewJob:
    """Return the job for an item of a batch or a fan-out that is not a `NewJob` already."""
    if not hasattr(fields, "keys"):
        raise TypeError(f"each job must be a NewJob or a mapping, not {type(fields).__name__}; pass the result of a task's new(...)")
    return NewJob(**fields)


def time_of(run_at: datetime | str | None, delay_s: Seconds | None) -> dict[str, Any]:
    if run_at is None:
        return {} if delay_s is None else {"delay_s": seconds(delay_s)}
    if delay_s is not None:
        raise ValueError("pass either run_at or delay_s, not both")
    return {"run_at": format_instant(run_at)}


def with_payload(work: dict[str, Any], payload: Any) -> dict[str, Any]:
    """Return the fields of a job, a flow's task or a template with a payload and its details, unless it is None."""
    if payload is None:
        return work
    return add_details_label(work | {"payload": encode_payload(payload)}, payload)


def encode_payload(payload: Any) -> msgspec.Raw:
    """Return the JSON of a payload that a caller has given for a job, a flow's task or a schedule."""
    reject_job_as_payload(payload)
    return msgspec.Raw(encode_json(payload))


def reject_job_as_payload(payload: Any) -> None:
    """Raise TypeError if a payload is itself a job, which would be stored as data and never run as a call."""
    if isinstance(payload, NewJob):
        raise TypeError(
            "the payload is itself a job; pass it in place of the queue, as in schedules.put(name, call, cron=...) or "
            "jobs.create_many([call]), pass payload=call.payload and labels=call.labels to change only the arguments, "
            "or send call.body() as data"
        )


def work_of(options: Mapping[str, Any]) -> dict[str, Any]:
    """The contract's members of `WorkOptions`; what is None is left out."""
    body = given(**options)
    if (window_s := body.pop("window_s", None)) is not None:
        body["timing"] = {"class": "flexible", "window_s": window_s} if window_s else {"class": "precise"}
    if isinstance(retry := body.get("retry"), RetryPolicy):
        body["retry"] = _with_delay_list(given(**{name: getattr(retry, name) for name in RetryPolicy.__struct_fields__}))
    elif isinstance(retry, Mapping):
        body["retry"] = _with_delay_list(in_seconds(retry))
    if "tasks" in body:
        try:
            tasks = body["tasks"].items()
        except AttributeError as error:
            raise wrong_argument(error, "tasks must be a mapping", body["tasks"], 'write tasks={"charge": {}}') from None
        body["tasks"] = msgspec.Raw(encode_object({name: _task(task) for name, task in tasks}))
    return body


def _with_delay_list(policy: dict[str, Any]) -> dict[str, Any]:
    """Turn a policy's `delays_s` into a list of seconds, in place. A value of another type is left for the validation to reject."""
    if "delays_s" in policy and isinstance(delays := policy["delays_s"], Sequence) and not isinstance(delays, str | bytes):
        policy["delays_s"] = [seconds(delay) for delay in delays]
    return policy


def _task(task: Mapping[str, Any]) -> msgspec.Raw:
    if not hasattr(task, "keys"):
        raise TypeError(f"a flow's task must be a mapping, not {type(task).__name__}; pass {{}}, or function.new(...).body() for a call")
    # A payload of None is one: left out, the task would have the flow's.
    null = {"payload": encode_payload(None)} if "payload" in task else {}
    return msgspec.Raw(encode_object(with_payload(work_of(task) | null, task.get("payload"))))
