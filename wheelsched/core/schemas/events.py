"""Request and response models for the event feed and its sinks."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import UNSET, Meta, UnsetType, field

from wheelsched.core import limits
from wheelsched.core.schemas.base import Instant, Json, Name, RequestModel, ResponseModel
from wheelsched.core.schemas.enums import EventTypeName, StatusName
from wheelsched.core.schemas.jobs import SecretHeader, TargetHeaders, TargetUrl


class JobEventData(ResponseModel, kw_only=True):
    """A job's transition. `from` is null if the job was created, and `to` is null if it was removed."""

    job_id: str
    queue: Name
    from_: StatusName | None = field(name="from")
    to: StatusName | None
    attempt: int
    version: int
    actor: str | None
    detail: str | None
    fire_at: Instant
    next_attempt_at: Instant | UnsetType = UNSET
    worker: str | UnsetType = UNSET
    error: Json | UnsetType = UNSET
    schedule: Name | UnsetType = UNSET
    scheduled_for: Instant | UnsetType = UNSET
    flow_run: str | UnsetType = UNSET
    flow_task: Name | UnsetType = UNSET
    job_key: str | UnsetType = UNSET
    parent: str | UnsetType = UNSET


class TroubleEventData(ResponseModel, kw_only=True):
    """The data of an event that reports the start or the end of a problem with a queue. Both events have the same `since`. `until` is null
    in the event for the start.
    """

    queue: Name
    code: str
    severity: str
    count: int
    since: Instant
    until: Instant | None
    detail: str


# msgspec has no union of structs without a tag.
EVENT_DATA: Final = (JobEventData, TroubleEventData)
_EventData = Annotated[Any, Meta(extra_json_schema={"oneOf": [{"$ref": f"#/components/schemas/{kind.__name__}"} for kind in EVENT_DATA]})]


class CloudEvent(ResponseModel, kw_only=True):
    """A CloudEvents 1.0 event. `id` is the same on every delivery. `subject` is the job id, or the queue for a trouble event."""

    specversion: str
    id: str
    source: str
    type: str
    subject: str
    time: Instant
    feedid: Annotated[str, Meta(description="Changes when the cluster is restored, which takes job versions back.")]
    data: _EventData


class EventPage(ResponseModel, kw_only=True):
    """A page of events. `next_cursor` is never null, because the feed has no end. `has_more` is true if the page ended early because the
    filter skipped many events."""

    events: list[CloudEvent]
    next_cursor: str
    has_more: bool | UnsetType = UNSET


class SinkPut(RequestModel, kw_only=True):
    """The settings of a sink, which is a URL that receives events. `types` and `queues` filter the events. Omit a filter, or set it to
    null, to allow all values.
    """

    url: TargetUrl
    types: Annotated[list[EventTypeName], Meta(min_length=1, max_length=limits.FILTER_NAMES_MAX)] | UnsetType | None = UNSET
    queues: Annotated[list[Name], Meta(min_length=1, max_length=limits.FILTER_NAMES_MAX)] | UnsetType | None = UNSET
    headers: TargetHeaders | UnsetType = UNSET
    batch_max: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX, extra_json_schema={"default": limits.PAGE_DEFAULT})] | UnsetType = UNSET


class SinkInfo(ResponseModel, kw_only=True):
    """A sink and its delivery state. `lag_s` is the age of the oldest undelivered event. `last_error` is the error of a batch that is still
    being retried. Events up to `missed_until` expired before they could be delivered."""

    name: Name
    url: str
    types: list[str] | None
    queues: list[Name] | None
    headers: dict[str, str | SecretHeader]
    batch_max: int
    lag_s: float
    last_error: str | None
    missed_until: Instant | None


class SinkPage(ResponseModel, kw_only=True):
    sinks: list[SinkInfo]
    next_cursor: str | None
