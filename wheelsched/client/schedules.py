"""`client.schedules`: recurring jobs, and definitions that are run by hand."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final, TypedDict, Unpack

import msgspec

from wheelsched import tracing
from wheelsched.client.blobs import as_sent, by_reference
from wheelsched.client.calls import BatchFailed, Calls, at_version, decoded, given, item_error, paging
from wheelsched.client.encoding import encode_json, encode_object, format_instant, path_segment
from wheelsched.client.jobs import WORK, Work, WorkOptions, payload_of, time_of, work_of
from wheelsched.client.transport import Repeat
from wheelsched.client.types import Backfilled, Job, Page, Preview, Runs, Schedule
from wheelsched.contract.names import MissedPolicy, OverlapPolicy
from wheelsched.core.errors import NotFound, OutcomeUnknown, VersionMismatch, WheelschedError


class Timetable(TypedDict, total=False):
    """When: `cron` by the clock of `time_zone`, or each `every_s` from `anchor_at`; no run before `start_at` or from `end_at` on."""

    cron: str | None
    time_zone: str | None
    every_s: float | None
    anchor_at: datetime | str | None
    start_at: datetime | str | None
    end_at: datetime | str | None


class ScheduleOptions(Timetable, WorkOptions, total=False):
    """`NewSchedule` has the same."""

    jitter_s: float | None
    missed_runs: MissedPolicy | None
    starting_deadline_s: float | None
    overlap: OverlapPolicy | None
    max_concurrency: int | None
    paused: bool | None
    shadow: bool | None


class ScheduleChanges(ScheduleOptions, total=False):
    queue: str
    payload: Any


class _RecurringWork(Work, frozen=True, kw_only=True):
    cron: str | None = None
    time_zone: str | None = None
    every_s: float | None = None
    anchor_at: datetime | str | None = None
    start_at: datetime | str | None = None
    end_at: datetime | str | None = None
    jitter_s: float | None = None
    missed_runs: MissedPolicy | None = None
    starting_deadline_s: float | None = None
    overlap: OverlapPolicy | None = None
    max_concurrency: int | None = None
    paused: bool | None = None
    shadow: bool | None = None


class NewSchedule(_RecurringWork, frozen=True):
    """A schedule to be stored: what `put` takes, as a value for `put_many`. None: the server's default.

    `cron` and `time_zone`, or `every_s`, or neither: then it runs by hand only. `missed_runs` says what becomes of runs that were due
    while nothing could fire, none later than `starting_deadline_s`; `overlap` what happens while an earlier run is going. The rest is
    of each run, as in `NewJob`.
    """

    name: str
    queue: str
    payload: Any = None

    def body(self) -> dict[str, Any]:
        """The members of the request; raises ValueError or TypeError for what must not be sent."""
        own = _own(given(**{name: getattr(self, name) for name in _OWN}))
        missed = given(policy=self.missed_runs, starting_deadline_s=self.starting_deadline_s)
        template = {"queue": self.queue, **work_of({name: getattr(self, name) for name in WORK}), **payload_of(self.payload)}
        return {"name": self.name, **own, **({"missed_runs": missed} if missed else {}), "job_template": _raw(template)}


_INSTANTS: Final = ("anchor_at", "start_at", "end_at")
_MISSED: Final = {"missed_runs": "policy", "starting_deadline_s": "starting_deadline_s"}
_OWN: Final = tuple(name for name in ScheduleOptions.__annotations__ if name not in (*WORK, *_MISSED))


def _own(members: Mapping[str, Any]) -> dict[str, Any]:
    return {name: format_instant(value) if name in _INSTANTS and value is not None else value for name, value in members.items()}


def _raw(members: Mapping[str, Any]) -> msgspec.Raw:
    return msgspec.Raw(encode_object(members))


class _Current(msgspec.Struct):
    """What the API replaces whole, of a schedule that is to change in part."""

    version: int
    job_template: dict[str, msgspec.Raw]
    missed_runs: dict[str, msgspec.Raw]

    def changed(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        body: dict[str, Any] = {}
        if missed := {member: changes[name] for name, member in _MISSED.items() if name in changes}:
            body["missed_runs"] = _raw(given(**{**self.missed_runs, **missed}))
        if named := {name: value for name, value in changes.items() if name not in _MISSED}:
            kept = {name: value for name, value in self.job_template.items() if name not in named}
            if named.keys() & {"payload", "payload_ref"}:  # either takes the place of the other
                kept.pop("payload", None)
                kept.pop("payload_ref", None)
            if named.get("tasks"):  # a flow has none of these
                kept = {name: value for name, value in kept.items() if name not in ("target", "retry", "timeout_s", "start_deadline_s")}
            if "window_s" in named:
                del kept["timing"]
            fresh = work_of({name: value for name, value in named.items() if name != "payload"})
            if "retry" in fresh:
                fresh["retry"] = _raw({**decoded(self.job_template.get("retry", b"{}"), dict[str, msgspec.Raw]), **fresh["retry"]})
            if "payload" in named:
                fresh["payload"] = msgspec.Raw(encode_json(named["payload"]))
            body["job_template"] = _raw({**kept, **fresh})
        return body


class _Stored(msgspec.Struct):
    status: int
    schedule: msgspec.Raw = msgspec.Raw(b"")
    problem: dict[str, Any] | None = None

    def value(self) -> Schedule | WheelschedError:
        return schedule_of(self.schedule) if bytes(self.schedule) else item_error(self.status, self.problem)


class _SchedulePage(msgspec.Struct):
    schedules: tuple[msgspec.Raw, ...]
    next_cursor: str | None = None


def schedule_of(body: bytes | msgspec.Raw) -> Schedule:
    """A schedule as it was answered, its template's members beside its own."""
    members = decoded(body, dict[str, msgspec.Raw])
    for name in ("job_template", "timing", "missed_runs"):
        members = {**decoded(members.pop(name, b"{}"), dict[str, msgspec.Raw]), **members}
    members["missed_runs"] = members.pop("policy", msgspec.Raw(b"null"))
    return decoded(b"{" + b",".join(b'"%b":%b' % (name.encode(), bytes(value)) for name, value in members.items()) + b"}", Schedule)


def _path(name: str) -> str:
    return "/v1/schedules/" + path_segment(name)


class Schedules:
    """`client.schedules`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def create(
        self, name: str, queue: str, payload: Any = None, *, idempotency_key: str | None = None, **options: Unpack[ScheduleOptions]
    ) -> Schedule:
        """Create a schedule, whose runs go to `queue`; `NewSchedule` names the options.

        Raises `NameTaken`, unless it was made with the same `idempotency_key` (by default one of its own) and options.
        """
        body = encode_object(NewSchedule(name, queue, payload, **options).body())
        return await self._schedule("POST", "/v1/schedules", body=body, **self._calls.once(idempotency_key))

    async def put(
        self, name: str, queue: str, payload: Any = None, *, if_version: int | None = None, **options: Unpack[ScheduleOptions]
    ) -> Schedule:
        """Create a schedule or replace the one of that name; the same again changes nothing and fires nothing.

        What is left out has its default, but for `paused`, which stays. Raises `VersionMismatch` where it is not at `if_version`.
        """
        body = encode_object(NewSchedule(name, queue, payload, **options).body())
        return await self._schedule("PUT", _path(name), body=body, **at_version(if_version))

    async def put_many(
        self, schedules: Iterable[NewSchedule | Mapping[str, Any]], *, return_errors: bool = False
    ) -> tuple[Schedule | WheelschedError, ...]:
        """Create or replace many, 1,000 items or 32 MiB a request; give them back in order. A mapping has `NewSchedule`'s fields.

        What was refused for the moment is tried again alone. Raises `BatchFailed`, with all results, if any was not stored; with
        `return_errors` the error stands in the schedule's place instead. A request that failed as a whole ends the call: its
        schedules and the ones after it have that error.
        """
        wanted = [schedule if isinstance(schedule, NewSchedule) else NewSchedule(**schedule) for schedule in schedules]
        items = [await by_reference(self._calls, encode_object(schedule.body())) for schedule in wanted]
        results = await self._calls.send_many("/v1/schedules:batch", "schedules", items, _Stored)
        if not return_errors and any(isinstance(result, WheelschedError) for result in results):
            raise BatchFailed(results, "schedules")
        return results

    async def set(self, name: str, *, if_version: int | None = None, **changes: Unpack[ScheduleChanges]) -> Schedule:
        """Change a schedule; what is not named stays, None returns a field to its default, and of `retry` what it does not name stays.

        Raises `NotFound`, and `VersionMismatch` where the schedule is not at `if_version`.
        """
        body = _own({field: value for field, value in changes.items() if field in _OWN})
        nested = {field: value for field, value in changes.items() if field not in _OWN}
        if not nested:
            return await self._schedule("PATCH", _path(name), body=encode_object(body), **at_version(if_version))
        tries = 0
        while True:
            tries += 1
            current = await self._calls.ask("GET", _path(name), _Current)
            merged = encode_object({**body, **current.changed(nested)})
            try:
                return await self._schedule("PATCH", _path(name), body=merged, **at_version(if_version or current.version))
            except (VersionMismatch, OutcomeUnknown):
                # Somebody else changed it meanwhile, or this very change did.
                if if_version is not None or tries > self._calls.transport.retries:
                    raise

    async def get(self, name: str) -> Schedule:
        """The schedule with its next runs and its last one. Raises `NotFound`."""
        return await self._schedule("GET", _path(name))

    async def list(
        self, *, queue: str | None = None, prefix: str | None = None, recent: int = 0, limit: int | None = None, cursor: str | None = None
    ) -> Page[Schedule]:
        """One page of schedules by name: those whose runs go to `queue`, and whose names begin with `prefix`, where these are given.

        Each has its last `recent` runs (up to 20) in `recent_runs`.
        """
        query = [(name, str(value)) for name, value in (("queue", queue), ("prefix", prefix), ("recent", recent)) if value]
        page = await self._calls.ask("GET", "/v1/schedules", _SchedulePage, query=query + paging(limit, cursor))
        return Page(items=tuple(map(schedule_of, page.schedules)), next_cursor=page.next_cursor)

    async def delete(self, name: str) -> None:
        """Delete a schedule and withdraw its waiting run; runs that were fired go on. Raises `NotFound`."""
        await self._calls.transport.call("DELETE", _path(name), echo=NotFound)

    async def pause(self, name: str, *, note: str | None = None) -> Schedule:
        """Fire no more runs; `note` tells others why. Raises `NotFound`."""
        return await self._schedule("POST", _path(name) + ":pause", body=encode_object(given(note=note)))

    async def resume(self, name: str) -> Schedule:
        """Go on from now; what was missed while paused does not run. Raises `NotFound`."""
        return await self._schedule("POST", _path(name) + ":resume")

    async def preview(
        self, *, name: str | None = None, after: datetime | str | None = None, count: int | None = None, **timetable: Unpack[Timetable]
    ) -> Preview:
        """When a schedule would run, later than `after`, and what may surprise; nothing is stored. `name` is what an `H` is hashed from."""
        chosen = given(name=name, after=None if after is None else format_instant(after), count=count)
        return await self._calls.ask("POST", "/v1/schedules:preview", Preview, body=encode_object({**_own(given(**timetable)), **chosen}))

    async def run(
        self,
        name: str,
        *,
        run_at: datetime | str | None = None,
        delay_s: float | None = None,
        idempotency_key: str | None = None,
        data_interval: tuple[datetime | str, datetime | str] | None = None,
        **payload: Unpack[_OtherPayload],
    ) -> Job:
        """A run by hand, now or at `run_at` or after `delay_s`, with the schedule's `payload` or this one; its timetable stays.

        `data_interval`: (from, to) that it covers.
        Raises `NotFound`, and `ConcurrencyLimit` where a run is going and `overlap` forbids another.
        """
        body = time_of(run_at, delay_s) | {name: msgspec.Raw(encode_json(value)) for name, value in payload.items()}
        if data_interval is not None:
            body["data_interval"] = {"from": format_instant(data_interval[0]), "to": format_instant(data_interval[1])}
        sent = await by_reference(self._calls, encode_object(body))
        with tracing.creating((), schedule=name):
            job = await self._calls.ask("POST", _path(name) + "/runs", Job, body=sent, **self._calls.once(idempotency_key))
            tracing.created(job.job_id)
        return as_sent(job, payload.get("payload"))

    async def backfill(self, name: str, from_at: datetime | str, to_at: datetime | str, *, dry_run: bool = False) -> Backfilled:
        """A run for each occurrence from `from_at` up to `to_at` (exclusive) that has no job; `dry_run` only counts. Raises `NotFound`."""
        body = encode_object({"from": format_instant(from_at), "to": format_instant(to_at), **given(dry_run=dry_run or None)})
        # Repeated it makes nothing twice, but would count what the first one made as existing.
        return await self._calls.ask(
            "POST", _path(name) + ":backfill", Backfilled, body=body, repeat=Repeat.REFUSED, timeout_s=self._calls.long_s
        )

    async def runs(self, name: str, *, limit: int | None = None, cursor: str | None = None) -> Runs:
        """One page of the schedule's runs, newest first, and what that stretch left out. Raises `NotFound`."""
        return await self._calls.ask("GET", _path(name) + "/runs", Runs, query=paging(limit, cursor))

    async def _schedule(self, method: str, path: str, **options: Any) -> Schedule:
        if "body" in options:
            options["body"] = await by_reference(self._calls, options["body"])
        return schedule_of((await self._calls.transport.call(method, path, **options)).body)


class _OtherPayload(TypedDict, total=False):
    payload: Any
    payload_ref: str
