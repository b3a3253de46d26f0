"""Every call: one row each, for the dispatcher and for the document."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, get_args
from urllib.parse import quote, unquote

import msgspec

from wheelsched.api import (
    admin,
    attempts,
    audit,
    backups,
    blobs,
    bulk,
    callbacks,
    claims,
    cluster,
    console,
    creating,
    events,
    forecast,
    inspection,
    jobs,
    keeping,
    overview,
    queues,
    schedules,
    sinks,
    tenants,
    tokens,
)
from wheelsched.api.request import Request, Response
from wheelsched.api.turns import Lane
from wheelsched.contract import access, insight, shapes
from wheelsched.contract.events import EventPage, SinkInfo, SinkPage, SinkPut
from wheelsched.contract.flows import FlowClear
from wheelsched.contract.names import EventTypeName, StatusName, TargetStateName
from wheelsched.core import limits
from wheelsched.core.ids import group_of
from wheelsched.model.access import Scope
from wheelsched.model.keys import META_GROUP
from wheelsched.node import Node
from wheelsched.tenancy.access import Level

Handler = Callable[[Node, Request], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Param:
    """A query parameter. `repeats`: may be given more than once."""

    name: str
    schema: dict[str, Any]
    doc: str
    repeats: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """`answers` maps statuses to models, `errors` are the statuses of problems beyond those any call may have. `bytes` as a model:
    anything, not JSON.

    `strict` False: a probe, which answers whatever it is asked with, query and Accept unread.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    tag: str
    body: type | None = None
    body_optional: bool = False
    answers: dict[int, type | None]
    # Who may call: a token of this scope, None: anybody, with or without one. `level`: what the call concerns.
    scope: Scope | None
    level: Level = Level.TENANT
    # Keeps a token that has queues to them, before the handler; None: such a token is no good here.
    keeps: Callable[[Node, Request], Awaitable[None]] | None = None
    errors: tuple[int, ...] = ()
    query: tuple[Param, ...] = ()
    headers: tuple[Param, ...] = ()
    body_bytes_max: int = limits.REQUEST_BYTES_MAX
    strict: bool = True
    # End of file while it is answered means that the client hung up, and cancels it.
    is_poll: bool = False
    # It may take long, little of it on the loop at a time. It takes no turn: a full batch would wait for its end, and all behind that.
    is_long: bool = False
    # Probes, heartbeats and completions have lanes of their own, so that they never wait behind other work (turns.py).
    lane: Lane = Lane.WORK
    plain: bool = False
    # What each of many items has, and a body besides them seldom: they are counted by it.
    item: bytes = b""
    # It makes new jobs: refused where there is no room for any.
    creates: bool = False
    # The group whose leader answers it; None: any node does. `is_safe`: repeating it does no harm.
    group: Callable[[Node, Request], int] | None = None
    is_safe: bool = True
    patience_s: float = 10.0

    # What the record calls it; empty of a call that leaves none: those that only read, and of single jobs, whose events tell it.
    action: str = field(init=False, default="")

    def __post_init__(self) -> None:
        if self.method != "GET" and self.scope in (Scope.OPERATE, Scope.ADMIN):
            object.__setattr__(self, "action", self.operation_id)

    @property
    def compares_versions(self) -> bool:
        """Whether the handler evaluates a list of tags in `If-Match` by itself."""
        return _IF_MATCH in self.headers

    def resource_path(self, name: str) -> str | None:
        """Return the path at which GET reads the resource that this route names, or None if there is none."""
        path = self.path[: self.path.index("}") + 1]
        return path[: path.index("{")] + quote(name, safe="") if "GET" in _BY_PATH.get(_key(path), ()) else None

    @property
    def heeds_queues(self) -> bool:
        return self.keeps is not None

    def item_count(self, body: bytes) -> int:
        """About how much work a request is: its items."""
        if not self.item:
            return 1
        # Nobody escapes a small letter but to hide the member that is counted, and have a thousand items pass as one.
        hidden = body.count(rb"\u006") + body.count(rb"\u007") if b"\\" in body else 0
        return min(max(body.count(self.item) + hidden, 1), limits.BATCH_ITEMS_MAX)

    @property
    def operation_id(self) -> str:
        return f"{self.tag}_{self.handler.__name__}"


def _of_job(node: Node, request: Request) -> int:
    return group_of(jobs.job_id_of(request), node.settings.cluster.group_count)


def _of_schedule(node: Node, request: Request) -> int:
    return node.dispatcher.group_of_schedule(request.tenant, schedules.name_of(request))


def _of_settings(_node: Node, _request: Request) -> int:
    return META_GROUP


_STRING: Final = {"type": "string"}
_NAME: Final = {"type": "string", "pattern": shapes.NAME_PATTERN}
_INSTANT: Final = {"type": "string", "format": "date-time"}
_PAGING: Final = (
    Param(
        "limit",
        {"type": "integer", "minimum": 1, "maximum": limits.PAGE_MAX, "default": limits.PAGE_DEFAULT},
        "Items a page at most; one of large items is shorter.",
    ),
    Param("cursor", _STRING, "Where to go on: `next_cursor` of the page before."),
)
_JOB_FILTER: Final = (
    Param("queue", _NAME, "Jobs of this queue."),
    Param("status", {"type": "array", "items": {"enum": list(get_args(StatusName))}}, "Jobs seen in one of these.", True),
    Param("label", {"type": "array", "items": {"type": "string", "pattern": "^[^:]+:"}}, "Jobs with all of these, each name:value.", True),
    Param("schedule", _NAME, "Runs of this schedule."),
    Param("from", _INSTANT, "`fire_at` at or after this instant."),
    Param("to", _INSTANT, "`fire_at` before this instant."),
    Param("order", {"enum": ["asc", "desc"], "default": "asc"}, "`desc`: the newest `fire_at` first."),
    Param("view", {"enum": ["full", "basic"], "default": "full"}, "`basic`: `error_summary` for payload, result, progress and last_error."),
)
_AUDIT: Final = (
    Param("from", _INSTANT, "Changes at or after this instant."),
    Param("to", _INSTANT, "Changes before this instant."),
    Param("actor", _STRING, "Changes made with this token, by its name or id."),
    Param("action", _STRING, "Changes by this call, as `operationId` names it."),
)
_FORECAST: Final = (
    Param("from", _INSTANT, "The minute to begin with; now by default."),
    Param("to", _INSTANT, "The minute to end before, at most seven days later; a day by default."),
    Param("top", {"type": "integer", "minimum": 1, "maximum": forecast.TOP_MAX}, "Only so many of the busiest queues of each minute."),
)
_QUEUE: Final = Param("queue", _NAME, "Schedules whose runs go to this queue.")
_PREFIX: Final = Param("prefix", _NAME, "Those whose names begin with this.")
_RECENT: Final = Param(
    "recent", {"type": "integer", "minimum": 0, "maximum": limits.RECENT_RUNS_MAX, "default": 0}, "Each with so many `recent_runs`."
)
_QUEUE_ORDER: Final = Param("order", {"enum": ["name", "trouble"], "default": "name"}, "`trouble`: the worst first, up to 2 s old.")
_TARGET_STATE: Final = Param("state", {"enum": list(get_args(TargetStateName))}, "Targets in this state.")
_EVENTS: Final = (
    Param("from", {"anyOf": [{"const": "now"}, _INSTANT]}, "Where to begin, without a cursor; by default at the oldest event."),
    Param("wait_s", {"type": "number", "minimum": 0, "maximum": limits.WAIT_S_MAX, "default": 0}, "How long to wait for the first event."),
    Param("type", {"type": "array", "items": {"enum": list(get_args(EventTypeName))}}, "Only of these types.", repeats=True),
    Param("queue", {"type": "array", "items": _NAME}, "Only of these queues.", repeats=True),
)
_HOST: Final = Param("host", _STRING, "Without scheme and port; a name outside ASCII in its xn-- form.")
_FORCE: Final = Param(
    "force", {"type": "boolean", "default": False}, "The node never comes back, and its groups may be left with fewer replicas."
)
_BY_CONTENT: Final = Param(
    "by_content", {"type": "boolean", "default": False}, "To an Idempotency-Key, such blobs with the same bytes are the same payload."
)
_KEY: Final = Param(
    "Idempotency-Key", {"type": "string", "pattern": "^[!-~]{1,255}$"}, "The same key and body answer with what they made the first time."
)
_IF_MATCH: Final = Param("If-Match", _STRING, 'Change only the version that this `ETag` names: `"v3"`.')
_IF_NONE_MATCH: Final = Param("If-None-Match", _STRING, "`*`: create it only if it does not exist.")

_PRODUCE, _WORK, _READ, _OPERATE, _ADMIN = Scope.PRODUCE, Scope.WORK, Scope.READ, Scope.OPERATE, Scope.ADMIN
_CLUSTER: Final = Level.CLUSTER

ROUTES: Final = (
    Route(method="POST", path="/v1/jobs", scope=_PRODUCE, keeps=keeping.by_handler,
          handler=creating.create, tag="jobs", summary="Create a job.",
          body=shapes.JobCreate, answers={201: shapes.Job, 200: shapes.Job}, errors=(409, 413, 415, 422, 429),
          headers=(_KEY,), creates=True),
    Route(method="GET", path="/v1/jobs", scope=_READ, keeps=keeping.query,
          handler=jobs.list_jobs, tag="jobs", summary="List jobs by fire_at.",
          answers={200: shapes.JobPage}, query=_JOB_FILTER + _PAGING, is_long=True),
    Route(method="POST", path="/v1/jobs:batch", scope=_PRODUCE, keeps=keeping.by_handler,
          handler=creating.create_batch, tag="jobs",
          summary="Create up to 1,000 jobs; each has its own result.", body=shapes.JobBatch, answers={200: shapes.JobResults},
          errors=(413, 415, 429), body_bytes_max=limits.BATCH_BYTES_MAX, creates=True, item=b'"queue"'),
    Route(method="GET", path="/v1/jobs/{job_id}", scope=_READ, keeps=keeping.job,
          handler=jobs.get, tag="jobs", summary="Read a job.",
          answers={200: shapes.Job}, errors=(404,), group=_of_job),
    Route(method="PATCH", path="/v1/jobs/{job_id}", scope=_PRODUCE, keeps=keeping.job,
          handler=jobs.patch, tag="jobs", summary="Change a job that is SCHEDULED.",
          body=shapes.JobPatch, answers={200: shapes.Job}, errors=(404, 409, 412, 413, 415, 429), headers=(_IF_MATCH,), group=_of_job),
    Route(method="DELETE", path="/v1/jobs/{job_id}", scope=_PRODUCE, keeps=keeping.job,
          handler=jobs.delete, tag="jobs", summary="Cancel a job.",
          answers={200: shapes.Job, 202: shapes.Job}, errors=(404, 409, 412), headers=(_IF_MATCH,), group=_of_job),
    Route(method="GET", path="/v1/jobs/{job_id}/attempts", scope=_READ, keeps=keeping.job,
          handler=jobs.attempts, tag="jobs", summary="Attempts of a job.",
          answers={200: shapes.Attempts}, errors=(404,), group=_of_job),
    Route(method="GET", path="/v1/jobs/{job_id}/events", scope=_READ, keeps=keeping.job,
          handler=jobs.events, tag="jobs", summary="Every transition of a job.",
          answers={200: shapes.Events}, errors=(404,), group=_of_job),
    Route(method="GET", path="/v1/jobs/{job_id}/payload", scope=_READ, keeps=keeping.job,
          handler=inspection.payload, tag="jobs", summary="A job's payload, byte for byte, as an attachment.",
          answers={200: msgspec.Raw}, errors=(404,), group=_of_job),
    Route(method="GET", path="/v1/jobs/{job_id}/result", scope=_READ, keeps=keeping.job,
          handler=inspection.result, tag="jobs", summary="A job's result, byte for byte, as an attachment.",
          answers={200: msgspec.Raw}, errors=(404,), group=_of_job),
    Route(method="GET", path="/v1/jobs/{job_id}/waiting", scope=_READ, keeps=keeping.by_handler,
          handler=inspection.waiting, tag="jobs", summary="Why a job does not run.",
          answers={200: insight.Waiting}, errors=(404,), is_long=True),
    Route(method="POST", path="/v1/jobs/{job_id}:run", scope=_PRODUCE, keeps=keeping.job,
          handler=jobs.run, tag="jobs", summary="Fire a waiting job now.",
          body=shapes.Nothing, body_optional=True, answers={200: shapes.Job}, errors=(404, 409, 415), group=_of_job),
    Route(method="POST", path="/v1/jobs/{job_id}:redrive", scope=_OPERATE, keeps=keeping.job,
          handler=jobs.redrive, tag="jobs", summary="Run a DEAD job again.",
          body=shapes.Nothing, body_optional=True, answers={200: shapes.Job}, errors=(404, 409, 415), group=_of_job),
    Route(method="POST", path="/v1/jobs/{job_id}:clear", scope=_OPERATE, keeps=keeping.job,
          handler=jobs.clear, tag="jobs", summary="Run tasks of a flow again.",
          body=FlowClear, body_optional=True, answers={200: shapes.Job}, errors=(404, 409, 413, 415), group=_of_job),
    Route(method="POST", path="/v1/jobs/{job_id}:discard", scope=_OPERATE, keeps=keeping.job_elsewhere,
          handler=jobs.discard, tag="jobs", summary="Forget a DEAD job.",
          body=shapes.Nothing, body_optional=True, answers={200: shapes.Discarded}, errors=(404, 409, 415)),
    Route(method="POST", path="/v1/jobs:cancel", scope=_OPERATE, keeps=keeping.by_handler,
          handler=bulk.cancel_many, tag="jobs", summary="Cancel jobs, up to 1,000 a call; or count them.",
          body=insight.BulkRequest, answers={200: insight.BulkResult}, errors=(413, 415), is_long=True),
    Route(method="POST", path="/v1/jobs:run", scope=_OPERATE, keeps=keeping.by_handler,
          handler=bulk.run_many, tag="jobs", summary="Fire waiting jobs now, up to 1,000 a call; or count them.",
          body=insight.BulkRequest, answers={200: insight.BulkResult}, errors=(413, 415), is_long=True),
    Route(method="POST", path="/v1/jobs:redrive", scope=_OPERATE, keeps=keeping.by_handler,
          handler=bulk.redrive_many, tag="jobs", summary="Run DEAD jobs again, up to 1,000 a call; or count them.",
          body=insight.BulkRedrive, answers={200: insight.BulkResult}, errors=(413, 415), is_long=True),
    Route(method="POST", path="/v1/jobs:discard", scope=_OPERATE, keeps=keeping.by_handler,
          handler=bulk.discard_many, tag="jobs", summary="Forget DEAD jobs, up to 1,000 a call; or count them.",
          body=insight.BulkRequest, answers={200: insight.BulkResult}, errors=(413, 415), is_long=True),
    Route(method="GET", path="/v1/dead-letters", scope=_READ, keeps=keeping.query,
          handler=inspection.dead_letter_groups, tag="queues", summary="The newest 20,000 DEAD jobs grouped by error; up to 10 s old.",
          answers={200: insight.DeadLetterSummary}, query=_JOB_FILTER[:1], is_long=True),
    Route(method="GET", path="/v1/overview", scope=_READ,
          handler=overview.overview, tag="queues", summary="What needs a look, sums of all queues, and the last hour; up to 2 s old.",
          answers={200: insight.Overview}, is_long=True),
    Route(method="GET", path="/v1/queues", scope=_READ, keeps=keeping.by_handler,
          handler=queues.list_queues, tag="queues", summary="List queues, by name or the worst first.",
          answers={200: shapes.QueuePage}, query=(_PREFIX, _QUEUE_ORDER, *_PAGING), is_long=True),
    Route(method="GET", path="/v1/queues/{queue}", scope=_READ, keeps=keeping.queue,
          handler=queues.get, tag="queues", summary="Depth, lateness and settings of a queue.",
          answers={200: shapes.Queue}, errors=(404,), is_long=True),
    Route(method="PUT", path="/v1/queues/{queue}", scope=_OPERATE, keeps=keeping.queue,
          handler=queues.put, tag="queues", summary="Replace a queue's settings.",
          body=shapes.QueuePut, answers={200: shapes.Queue}, errors=(413, 415, 429), group=_of_settings),
    Route(method="POST", path="/v1/queues/{queue}:pause", scope=_OPERATE, keeps=keeping.queue,
          handler=queues.pause, tag="queues", summary="Stop claims of a queue.",
          body=shapes.PauseRequest, body_optional=True, answers={200: shapes.Queue}, errors=(413, 415, 429), group=_of_settings),
    Route(method="POST", path="/v1/queues/{queue}:resume", scope=_OPERATE, keeps=keeping.queue,
          handler=queues.resume, tag="queues", summary="Let claims go on.",
          body=shapes.Nothing, body_optional=True, answers={200: shapes.Queue}, errors=(415, 429), group=_of_settings),
    Route(method="GET", path="/v1/queues/{queue}/dead-letters", scope=_READ, keeps=keeping.queue,
          handler=queues.dead_letters, tag="queues",
          summary="DEAD jobs of a queue with their last error.", answers={200: shapes.JobPage}, errors=(404,), query=_PAGING),
    Route(method="POST", path="/v1/queues/{queue}/dead-letters:redrive", scope=_OPERATE, keeps=keeping.queue,
          handler=queues.redrive, tag="queues",
          summary="Run dead letters again.", body=shapes.DeadRedrive, answers={200: shapes.Redriven}, errors=(413, 415, 422),
          headers=(_KEY,), is_long=True),
    Route(method="POST", path="/v1/queues/{queue}/dead-letters:discard", scope=_OPERATE, keeps=keeping.queue,
          handler=queues.discard, tag="queues",
          summary="Forget dead letters.", body=shapes.DeadSelection, answers={200: shapes.Discarded}, errors=(413, 415, 422),
          headers=(_KEY,), is_long=True),
    Route(method="POST", path="/v1/queues/{queue}:claim", scope=_WORK, keeps=keeping.queue,
          handler=claims.claim_queue, tag="claims", summary="Claim jobs of a queue.",
          body=shapes.ClaimRequest, body_optional=True, answers={200: shapes.Claimed}, errors=(413, 415, 429), is_poll=True,
          body_bytes_max=limits.BATCH_BYTES_MAX),
    Route(method="POST", path="/v1/claims", scope=_WORK, keeps=keeping.by_handler,
          handler=claims.claim_queues, tag="claims",
          summary="Claim jobs of several queues, in the order of preference.",
          body=shapes.ClaimMany, answers={200: shapes.Claimed}, errors=(413, 415, 429), is_poll=True,
          body_bytes_max=limits.BATCH_BYTES_MAX),
    Route(method="POST", path="/v1/attempts/{lease_token}:heartbeat", scope=_WORK, keeps=keeping.by_lease,
          handler=attempts.heartbeat, tag="attempts", lane=Lane.HEARTBEATS,
          summary="Extend a lease.", body=shapes.Heartbeat, body_optional=True, answers={200: shapes.HeartbeatInfo},
          errors=(409, 413, 415)),
    Route(method="POST", path="/v1/attempts/{lease_token}:complete", scope=_WORK, keeps=keeping.by_lease,
          handler=attempts.complete, tag="attempts", lane=Lane.COMPLETIONS,
          summary="End an attempt.", body=shapes.Completion, answers={200: shapes.CompletionInfo}, errors=(409, 413, 415)),
    Route(method="POST", path="/v1/attempts/{lease_token}:release", scope=_WORK, keeps=keeping.by_lease,
          handler=attempts.release, tag="attempts", lane=Lane.COMPLETIONS,
          summary="Give a job back, the attempt not counted.", body=shapes.Nothing, body_optional=True,
          answers={200: shapes.ReleaseInfo}, errors=(409, 415)),
    Route(method="POST", path="/v1/attempts:heartbeat", scope=_WORK, keeps=keeping.by_lease,
          handler=attempts.heartbeat_batch, tag="attempts", lane=Lane.HEARTBEATS,
          summary="Extend up to 1,000 leases.", body=shapes.HeartbeatBatch, answers={200: shapes.HeartbeatResults},
          errors=(413, 415), body_bytes_max=limits.BATCH_BYTES_MAX, item=b'"token"'),
    Route(method="POST", path="/v1/attempts:complete", scope=_WORK, keeps=keeping.by_lease,
          handler=attempts.complete_batch, tag="attempts", lane=Lane.COMPLETIONS,
          summary="End up to 1,000 attempts.", body=shapes.CompletionBatch, answers={200: shapes.CompletionResults},
          errors=(413, 415), body_bytes_max=limits.BATCH_BYTES_MAX, item=b'"token"'),
    Route(method="POST", path="/v1/schedules", scope=_OPERATE, keeps=keeping.by_handler,
          handler=schedules.create, tag="schedules", summary="Create a schedule.",
          body=shapes.ScheduleCreate, answers={201: shapes.Schedule, 200: shapes.Schedule}, errors=(409, 413, 415, 422, 429),
          headers=(_KEY,), creates=True, group=_of_schedule, is_safe=False),
    Route(method="GET", path="/v1/schedules", scope=_READ, keeps=keeping.query,
          handler=schedules.list_schedules, tag="schedules", summary="List schedules by name.",
          answers={200: shapes.SchedulePage}, query=(_QUEUE, _PREFIX, _RECENT, *_PAGING), is_long=True),
    Route(method="POST", path="/v1/schedules:batch", scope=_OPERATE, keeps=keeping.by_handler,
          handler=schedules.put_batch, tag="schedules",
          summary="Create or replace up to 1,000 schedules; each has its own result.", body=shapes.ScheduleBatch,
          answers={200: shapes.ScheduleResults}, errors=(413, 415, 429), body_bytes_max=limits.BATCH_BYTES_MAX, creates=True,
          item=b'"job_template"'),
    Route(method="POST", path="/v1/schedules:preview", scope=_READ, keeps=keeping.by_handler,
          handler=schedules.preview, tag="schedules",
          summary="The next runs of a schedule that need not exist.", body=shapes.SchedulePreview,
          answers={200: shapes.PreviewInfo}, errors=(413, 415)),
    Route(method="GET", path="/v1/schedules/{schedule}", scope=_READ, keeps=keeping.schedule,
          handler=schedules.get, tag="schedules", summary="Read a schedule.",
          answers={200: shapes.Schedule}, errors=(404,), group=_of_schedule),
    Route(method="PUT", path="/v1/schedules/{schedule}", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.put, tag="schedules",
          summary="Create or replace a schedule; the same again changes nothing.", body=shapes.SchedulePut,
          answers={200: shapes.Schedule, 201: shapes.Schedule}, errors=(412, 413, 415, 429), headers=(_IF_MATCH, _IF_NONE_MATCH),
          creates=True, group=_of_schedule, is_safe=False),
    Route(method="PATCH", path="/v1/schedules/{schedule}", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.patch, tag="schedules", summary="Change a schedule.",
          body=shapes.SchedulePatch, answers={200: shapes.Schedule}, errors=(404, 412, 413, 415, 429), headers=(_IF_MATCH,),
          group=_of_schedule, is_safe=False),
    Route(method="DELETE", path="/v1/schedules/{schedule}", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.delete, tag="schedules",
          summary="Delete a schedule and withdraw its waiting run; its history stays.", answers={204: None}, errors=(404,),
          group=_of_schedule, is_safe=False),
    Route(method="POST", path="/v1/schedules/{schedule}:pause", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.pause, tag="schedules", summary="Fire no more runs.",
          body=shapes.PauseRequest, body_optional=True, answers={200: shapes.Schedule}, errors=(404, 413, 415), group=_of_schedule),
    Route(method="POST", path="/v1/schedules/{schedule}:resume", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.resume, tag="schedules",
          summary="Go on from now; what was missed while paused does not run.", body=shapes.Nothing, body_optional=True,
          answers={200: shapes.Schedule}, errors=(404, 415), group=_of_schedule),
    Route(method="POST", path="/v1/schedules/{schedule}:backfill", scope=_OPERATE, keeps=keeping.schedule,
          handler=schedules.backfill, tag="schedules",
          summary="A run for each occurrence of a range that has none.", body=shapes.BackfillRequest,
          answers={200: shapes.BackfillInfo}, errors=(404, 413, 415, 429), creates=True, group=_of_schedule, patience_s=100,
          is_long=True),
    Route(method="POST", path="/v1/schedules/{schedule}/runs", scope=_PRODUCE, keeps=keeping.schedule,
          handler=schedules.start_run, tag="schedules", summary="A run by hand.",
          body=shapes.RunCreate, body_optional=True, answers={201: shapes.Job, 200: shapes.Job},
          errors=(404, 409, 413, 415, 422, 429), headers=(_KEY,), creates=True, group=_of_schedule, is_safe=False),
    Route(method="GET", path="/v1/schedules/{schedule}/runs", scope=_READ, keeps=keeping.schedule,
          handler=schedules.list_runs, tag="schedules",
          summary="Runs of a schedule, newest first, and what was left out.", answers={200: shapes.RunPage}, errors=(404,),
          query=_PAGING, group=_of_schedule),
    Route(method="GET", path="/v1/forecast", scope=_READ,
          handler=forecast.forecast, tag="schedules",
          summary="Jobs that will be due, by minute and queue.", answers={200: shapes.Forecast}, query=_FORECAST, is_long=True),
    Route(method="POST", path="/v1/time-zones:reload", scope=_ADMIN, level=_CLUSTER,
          handler=schedules.reload_zones, tag="schedules",
          summary="Read the time-zone data again; waiting runs of zones that changed move.", body=shapes.Nothing, body_optional=True,
          answers={200: shapes.ZonesInfo}, errors=(415,)),
    Route(method="GET", path="/v1/cluster", scope=_READ, level=_CLUSTER,
          handler=cluster.get, tag="cluster",
          summary="Nodes and groups: who leads, who lags, whose clock is off.", answers={200: shapes.ClusterInfo}, errors=(404,)),
    Route(method="POST", path="/v1/cluster/nodes", scope=_ADMIN, level=_CLUSTER,
          handler=cluster.add_node, tag="cluster",
          summary="Make a place for a node that is to join, or for one that replaces another.", body=shapes.NodeAdd,
          answers={202: shapes.ClusterMember}, errors=(404, 409, 413, 415)),
    Route(method="DELETE", path="/v1/cluster/nodes/{node}", scope=_ADMIN, level=_CLUSTER,
          handler=cluster.remove_node, tag="cluster",
          summary="Let a node leave for ever, once others hold what it holds.", answers={202: shapes.ClusterMember}, errors=(404,),
          query=(_FORCE,)),
    Route(method="POST", path="/v1/cluster/nodes/{node}:drain", scope=_ADMIN, level=_CLUSTER,
          handler=cluster.drain_node, tag="cluster",
          summary="Let a node give up what it leads, and what it holds where others can; adding it again takes it back.",
          body=shapes.Nothing, body_optional=True, answers={202: shapes.ClusterMember}, errors=(404, 413, 415)),
    Route(method="POST", path="/v1/cluster/groups/{group}:transfer", scope=_ADMIN, level=_CLUSTER,
          handler=cluster.transfer, tag="cluster",
          summary="Hand the leadership of a group to another of its voters.", body=shapes.GroupTransfer,
          answers={202: shapes.Transferring}, errors=(404, 413, 415)),
    Route(method="POST", path="/v1/blobs", scope=_PRODUCE, keeps=keeping.no_queue,
          handler=blobs.upload, tag="blobs", summary="Store up to 64 MiB, for jobs to name as payload_ref within 24 hours.",
          body=bytes, body_bytes_max=limits.BLOB_BYTES_MAX, answers={201: shapes.BlobInfo}, errors=(404, 413, 415),
          query=(_BY_CONTENT,), creates=True, is_long=True),
    Route(method="GET", path="/v1/blobs/{payload_ref}", scope=_WORK, keeps=keeping.no_queue,
          handler=blobs.download, tag="blobs", summary="The bytes of a blob.", answers={200: bytes}, errors=(404,), is_long=True),
    Route(method="GET", path="/v1/targets", scope=_READ,
          handler=callbacks.list_targets, tag="callbacks",
          summary="Targets of HTTP callbacks, how they answer, and what waits for them.", answers={200: shapes.TargetPage},
          query=(_TARGET_STATE, *_PAGING)),
    Route(method="POST", path="/v1/targets:reset", scope=_OPERATE,
          handler=callbacks.reset, tag="callbacks",
          summary="Call a target again at once, on all nodes.", body=shapes.TargetReset, answers={200: shapes.TargetInfo},
          errors=(404, 413, 415)),
    Route(method="GET", path="/v1/signing-secrets", scope=_ADMIN,
          handler=callbacks.signing_secrets, tag="callbacks",
          summary="What a host checks the signatures of callbacks with.", answers={200: shapes.SigningSecrets}, query=(_HOST,),
          group=_of_settings),
    Route(method="POST", path="/v1/signing-secrets:rotate", scope=_ADMIN,
          handler=callbacks.rotate, tag="callbacks",
          summary="Sign callbacks with new secrets, for all hosts.", body=shapes.SigningRotation, body_optional=True,
          answers={200: shapes.SigningRotated}, errors=(413, 415), group=_of_settings),
    Route(method="GET", path="/v1/events", scope=_READ,
          handler=events.read, tag="events", summary="Every transition of every job, as CloudEvents, from a cursor on.",
          answers={200: EventPage}, errors=(410,), query=(*_PAGING, *_EVENTS), is_poll=True),
    Route(method="GET", path="/v1/sinks", scope=_READ,
          handler=sinks.list_sinks, tag="sinks", summary="List sinks by name.", answers={200: SinkPage}, query=_PAGING,
          group=_of_settings, is_long=True),
    Route(method="GET", path="/v1/sinks/{sink}", scope=_READ,
          handler=sinks.get, tag="sinks", summary="Read a sink, and how far behind it is.", answers={200: SinkInfo}, errors=(404,),
          group=_of_settings, is_long=True),
    Route(method="PUT", path="/v1/sinks/{sink}", scope=_OPERATE,
          handler=sinks.put, tag="sinks", summary="Push events to a URL from now on; put again, it goes on where it is.",
          body=SinkPut, answers={200: SinkInfo, 201: SinkInfo}, errors=(413, 415, 429), group=_of_settings, is_long=True),
    Route(method="DELETE", path="/v1/sinks/{sink}", scope=_OPERATE,
          handler=sinks.delete, tag="sinks", summary="Delete a sink.", answers={204: None}, errors=(404,), group=_of_settings),
    Route(method="GET", path="/v1/clock", scope=_READ, level=_CLUSTER,
          handler=admin.clock, tag="clock", summary="The virtual clock's now.",
          answers={200: shapes.ClockInfo}, errors=(404,)),
    Route(method="POST", path="/v1/clock:advance", scope=_ADMIN, level=_CLUSTER,
          handler=admin.advance, tag="clock", summary="Let virtual time pass.",
          body=shapes.ClockAdvance, answers={200: shapes.ClockInfo}, errors=(404, 413, 415)),
    Route(method="POST", path="/v1/backups", scope=_ADMIN, level=_CLUSTER,
          handler=backups.take, tag="backups",
          summary="Write a backup of all groups into a directory of the node that is asked, or a bucket; answered when it is done.",
          body=shapes.BackupRequest, answers={201: shapes.BackupInfo}, errors=(413, 415), is_long=True),
    Route(method="GET", path="/v1/backups", scope=_READ, level=_CLUSTER,
          handler=backups.list_backups, tag="backups",
          summary="The backups that this node writes or wrote since it started, newest first.", answers={200: shapes.BackupList}),
    Route(method="POST", path="/v1/hold:release", scope=_ADMIN, level=_CLUSTER,
          handler=backups.release_hold, tag="backups",
          summary="Let a cluster that was restored on hold dispatch.", body=shapes.Nothing, body_optional=True,
          answers={200: shapes.HoldReleased}, errors=(415,)),
    Route(method="GET", path="/livez", scope=None,
          handler=admin.livez, tag="node", lane=Lane.PROBES, summary="The loop turns.",
          answers={200: shapes.Alive}, strict=False),
    Route(method="GET", path="/readyz", scope=None,
          handler=admin.readyz, tag="node", lane=Lane.PROBES, summary="Ready to serve, or why not.",
          answers={200: shapes.Ready, 503: shapes.Ready}, strict=False),
    Route(method="GET", path="/status", scope=_READ, level=Level.NODE,
          handler=admin.status, tag="node", lane=Lane.PROBES, summary="All of it as JSON.", answers={200: None}),
    Route(method="GET", path="/metrics", scope=_READ, level=Level.NODE,
          handler=admin.metrics, tag="node", lane=Lane.PROBES, summary="Metrics for Prometheus.",
          answers={200: None}, strict=False, plain=True),
    Route(method="GET", path="/openapi.json", scope=None,
          handler=admin.openapi, tag="node", summary="This document.", answers={200: None}),
    Route(method="GET", path="/ui/", scope=None,
          handler=console.file, tag="console", summary="The web console.", answers={200: None}, errors=(404,), strict=False),
    Route(method="GET", path="/v1/session", scope=Scope.ANY, level=Level.EITHER, keeps=keeping.by_handler,
          handler=console.get, tag="session", summary="Who calls, and what they may.", answers={200: access.SessionInfo}),
    Route(method="POST", path="/v1/session", scope=None,
          handler=console.log_in, tag="session", summary="Log in: a cookie that stands for the token.",
          body=access.Login, answers={200: access.SessionInfo}, errors=(401, 404, 413, 415), body_bytes_max=limits.HEADER_BYTES_MAX),
    Route(method="DELETE", path="/v1/session", scope=Scope.ANY, level=Level.EITHER, keeps=keeping.by_handler,
          handler=console.log_out, tag="session", summary="Log out: the browser forgets the cookie.", answers={204: None}),
    Route(method="GET", path="/v1/audit", scope=_ADMIN, level=Level.EITHER,
          handler=audit.list_entries, tag="audit", summary="Who changed what, newest first, for 90 days.",
          answers={200: access.AuditPage}, errors=(404,), query=(*_AUDIT, *_PAGING)),
    Route(method="POST", path="/v1/tokens", scope=_ADMIN, level=Level.EITHER,
          handler=tokens.create, tag="tokens", summary="Make a token; it is shown in this answer and never again.",
          body=access.TokenCreate, answers={201: access.TokenMade}, errors=(404, 413, 415, 429)),
    Route(method="GET", path="/v1/tokens", scope=_ADMIN, level=Level.EITHER,
          handler=tokens.list_tokens, tag="tokens", summary="List tokens, without what is secret.",
          answers={200: access.TokenPage}, errors=(404,), query=_PAGING),
    Route(method="DELETE", path="/v1/tokens/{token_id}", scope=_ADMIN, level=Level.EITHER,
          handler=tokens.revoke, tag="tokens", summary="Revoke a token, on every node within a second.",
          answers={204: None}, errors=(404,)),
    Route(method="POST", path="/v1/tokens/{token_id}:rotate", scope=_ADMIN, level=Level.EITHER,
          handler=tokens.rotate, tag="tokens", summary="Make a token that takes the place of another, which goes on for a while.",
          body=access.TokenRotate, body_optional=True, answers={201: access.TokenMade}, errors=(404, 413, 415, 429)),
    Route(method="GET", path="/v1/tenants", scope=_READ, level=_CLUSTER,
          handler=tenants.list_tenants, tag="tenants", summary="List tenants by name.", answers={200: access.TenantPage}, query=_PAGING),
    Route(method="GET", path="/v1/tenants/{tenant}", scope=_READ, level=Level.EITHER,
          handler=tenants.get, tag="tenants", summary="Read a tenant.", answers={200: access.TenantInfo}, errors=(404,)),
    Route(method="PUT", path="/v1/tenants/{tenant}", scope=_ADMIN, level=_CLUSTER,
          handler=tenants.put, tag="tenants", summary="Make a tenant, or replace its settings; the same again changes nothing.",
          body=access.TenantPut, body_optional=True, answers={200: access.TenantInfo, 201: access.TenantInfo}, errors=(409, 413, 415)),
    Route(method="DELETE", path="/v1/tenants/{tenant}", scope=_ADMIN, level=_CLUSTER,
          handler=tenants.delete, tag="tenants", summary="Delete a tenant and all that it has.",
          answers={202: access.TenantInfo}, errors=(404,)),
)  # fmt: skip


def _key(path: str) -> str:
    """The path with `*` for what varies."""
    start = path.find("{")
    return path if start < 0 else path[:start] + "*" + path[path.index("}") + 1 :]


_BY_PATH: Final[dict[str, dict[str, tuple[int, Route]]]] = {}
for _index, _route in enumerate(ROUTES):
    _BY_PATH.setdefault(_key(_route.path), {})[_route.method] = (_index, _route)
_FIXED: Final = {path: methods for path, methods in _BY_PATH.items() if "*" not in path and path != "/ui/"}
# The escapes of letters, digits and "-._~", which mean the same as those characters (RFC 3986, 6.2.2.2).
_ESCAPED_UNRESERVED: Final = re.compile(r"%(?:2[DE]|3[0-9]|[46][1-9A-F]|[57][0-9A]|5F|7E)", re.IGNORECASE)


def find(path: str) -> tuple[dict[str, tuple[int, Route]] | None, str]:
    """(routes of the path by method, the still encoded name in it). A verb follows the last colon, so a name may hold none."""
    methods = _FIXED.get(path)
    if methods is not None:
        return methods, ""
    parts = path.split("/")
    if parts[1] == "ui":
        # The name of a file counts as it is written: none needs encoding.
        return _BY_PATH["/ui/"], path.removeprefix("/ui").replace("%", "%25")
    if "%" in path:
        path = _ESCAPED_UNRESERVED.sub(lambda escape: unquote(escape[0]), path)
        if path in _FIXED:
            return _FIXED[path], ""
        parts = path.split("/")
    if len(parts) == 4:
        name, colon, verb = parts[3].rpartition(":")
        if colon:
            return _BY_PATH.get(f"/{parts[1]}/{parts[2]}/*:{verb}"), name
        return _BY_PATH.get(f"/{parts[1]}/{parts[2]}/*"), parts[3]
    if len(parts) == 5 and parts[2] == "cluster":
        name, colon, verb = parts[4].rpartition(":")
        path = f"/{parts[1]}/cluster/{parts[3]}/*"
        return (_BY_PATH.get(f"{path}:{verb}"), name) if colon else (_BY_PATH.get(path), parts[4])
    if len(parts) == 5:
        return _BY_PATH.get(f"/{parts[1]}/{parts[2]}/*/{parts[4]}"), parts[3]
    return None, ""
