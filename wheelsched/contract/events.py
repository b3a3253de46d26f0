"""Bodies of the calls on the event feed and its sinks."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import UNSET, Meta, UnsetType, field

from wheelsched.contract.names import EventTypeName, StatusName
from wheelsched.contract.shapes import Answer, Instant, Json, Model, Name, SecretHeader, TargetHeaders, TargetUrl
from wheelsched.core import limits


class JobEventData(Answer, kw_only=True):
    """`from` null: the job was created; `to` null: it was removed."""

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


class TroubleEventData(Answer, kw_only=True):
    """`until` null: it begins. The event of its end has the same `since`."""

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


class CloudEvent(Answer, kw_only=True):
    """CloudEvents 1.0. `id` is the same however often the event is delivered; `subject` is the job, of trouble the queue."""

    specversion: str
    id: str
    source: str
    type: str
    subject: str
    time: Instant
    data: _EventData


class EventPage(Answer, kw_only=True):
    """`next_cursor` is never null: the feed has no last page. `has_more`: the page is short only because its filter passed over so much."""

    events: list[CloudEvent]
    next_cursor: str
    has_more: bool | UnsetType = UNSET


class SinkPut(Model, kw_only=True):
    """`types`, `queues` left out or null: all."""

    url: TargetUrl
    types: Annotated[list[EventTypeName], Meta(min_length=1, max_length=limits.FILTER_NAMES_MAX)] | UnsetType | None = UNSET
    queues: Annotated[list[Name], Meta(min_length=1, max_length=limits.FILTER_NAMES_MAX)] | UnsetType | None = UNSET
    headers: TargetHeaders | UnsetType = UNSET
    batch_max: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX, extra_json_schema={"default": limits.PAGE_DEFAULT})] | UnsetType = UNSET


class SinkInfo(Answer, kw_only=True):
    """`lag_s`: the age of the oldest event that waits. `last_error`: of a batch that is still to be delivered. `missed_until`: events up
    to this instant were no longer kept when their turn came."""

    name: Name
    url: str
    types: list[str] | None
    queues: list[Name] | None
    headers: dict[str, str | SecretHeader]
    batch_max: int
    lag_s: float
    last_error: str | None
    missed_until: Instant | None


class SinkPage(Answer, kw_only=True):
    sinks: list[SinkInfo]
    next_cursor: str | None
