"""`wheelsched import … --apply`: store a plan's schedules, and delete those that the source no longer has. A preview decides alike."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from wheelsched.cli.importing.common import counted
from wheelsched.cli.importing.merge import merge, with_record
from wheelsched.cli.shared.batch_requests import concurrently, is_rejection, stop
from wheelsched.cli.shared.errors import CommandFailed, failure_of
from wheelsched.cli.shared.options import CommandContext
from wheelsched.cli.shared.output import Output
from wheelsched.core import exact_json
from wheelsched.core.errors import NotFound, VersionMismatch, WheelschedError

if TYPE_CHECKING:
    from wheelsched.cron.importers import ImportPlan, ScheduleToImport

_TRIES: Final = 3
_PREVIEW_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyMode:
    """How to store a plan. `is_whole_source` is false for a pipe without `--source`, which shares its mark with all other pipes."""

    shadow: bool
    prune: bool
    strict: bool
    overwrite: bool
    is_whole_source: bool


@dataclass
class ImportOutcome:
    """What `import --apply` did to each schedule.

    `taken` has the names that were left alone, because their schedules are not this import's. Each maps to the reason.
    `conflicts` has those left alone because the import would overwrite a user's change, and `edited` those that were stored with the
    user's changes. Each maps to the fields.
    `live` lists running schedules that were left unchanged because of `--shadow`, which only records what would have run.
    `gone` lists schedules that are no longer in the source but were not deleted, and `deleted` those that were.
    `kept` lists schedules that were not deleted because they may still be in the source, in an entry that could not be imported.
    """

    applied: list[dict[str, Any]] = field(default_factory=list)
    refused: list[tuple[str, Mapping[str, Any]]] = field(default_factory=list)
    taken: dict[str, str] = field(default_factory=dict)
    conflicts: dict[str, list[str]] = field(default_factory=dict)
    edited: dict[str, list[str]] = field(default_factory=dict)
    live: list[str] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    unchanged: int = 0  # how many of `applied` already had that definition
    stopped: CommandFailed | None = None

    def is_complete(self, plan: ImportPlan) -> bool:
        return not (plan.problems or self.refused or self.taken or self.conflicts or self.stopped)

    def preview_document(self) -> dict[str, Any]:
        document = {name: value for name, value in self.document().items() if name not in ("applied", "refused", "deleted")}
        return document | {"would_delete": self.deleted}

    def document(self) -> dict[str, Any]:
        refused = [{"name": name, "problem": problem} for name, problem in self.refused]
        lists = {"taken": list(self.taken), "live": self.live, "gone": self.gone, "deleted": self.deleted, "kept": self.kept}
        return {"applied": self.applied, "refused": refused, "conflicts": self.conflicts, "edited": self.edited, **lists}


@dataclass(frozen=True, slots=True)
class _Write:
    """A conditional request for one schedule. It creates the schedule if `version` is None, and an empty `body` needs no request."""

    schedule: ScheduleToImport
    body: Mapping[str, Any]
    version: int | None = None
    kept: Sequence[str] = ()


def apply_plan(session: CommandContext, plan: ImportPlan, mode: ApplyMode) -> ImportOutcome:
    there, outcome = _existing_schedules(session, plan), ImportOutcome()
    writes = [write for schedule in plan.schedules if (write := _decide(plan, schedule, there.get(schedule.name), mode, outcome))]
    if mode.strict and (outcome.taken or outcome.conflicts):
        return outcome
    try:
        for _ in range(_TRIES):
            overtaken = _send(session, writes, outcome)
            # Somebody else wrote these after they were read, or the response to our own write was lost.
            writes = [write for one in overtaken if (write := _decide(plan, one, _fetch(session, one.name), mode, outcome))]
    except (CommandFailed, WheelschedError, KeyboardInterrupt) as error:
        hint = "repeat the command; schedules that were already stored will not change"
        outcome.stopped = stop(error, f"{len(outcome.applied)} schedules stored", hint)
        return outcome
    outcome.taken |= {write.schedule.name: "somebody else keeps changing it; repeat the command" for write in writes}
    obsolete = _find_obsolete(plan, there, {schedule["name"] for schedule in outcome.applied}, outcome, mode)
    _delete(session, [there[name] for name in obsolete], outcome)
    return outcome


def preview_plan(session: CommandContext, plan: ImportPlan, mode: ApplyMode) -> ImportOutcome:
    """Return what `apply_plan` would leave alone or delete. Raise the error of a request if the schedules cannot be read quickly."""
    session = replace(session, remote=session.remote.with_timeout(timeout_s=_PREVIEW_TIMEOUT_S, retries=0))
    there, outcome = _existing_schedules(session, plan), ImportOutcome()
    writes = [write for schedule in plan.schedules if (write := _decide(plan, schedule, there.get(schedule.name), mode, outcome))]
    if not (mode.strict and (outcome.taken or outcome.conflicts)):
        outcome.edited = {write.schedule.name: list(write.kept) for write in writes if write.kept}
        outcome.deleted = _find_obsolete(plan, there, {write.schedule.name for write in writes}, outcome, mode)
    return outcome


def _decide(
    plan: ImportPlan, schedule: ScheduleToImport, stored: Mapping[str, Any] | None, mode: ApplyMode, outcome: ImportOutcome
) -> _Write | None:
    """Return the write that imports `schedule`, or record in `outcome` why the stored one must be left alone."""
    spec = schedule.spec(shadow=mode.shadow)
    if stored is None:
        return _Write(schedule, with_record(spec))
    if why := _why_taken(plan, stored):
        outcome.taken[schedule.name] = why
        return None
    if mode.shadow and not stored["shadow"]:
        # The schedule is live, and a user who only wants a shadow run would not expect it to stop.
        outcome.live.append(schedule.name)
        return None
    merged = merge(spec, stored)
    if merged.conflicts and not mode.overwrite:
        outcome.conflicts[schedule.name] = merged.conflicts
        return None
    return _Write(schedule, merged.changes, stored["version"], merged.kept)


def _send(session: CommandContext, writes: Sequence[_Write], outcome: ImportOutcome) -> list[ScheduleToImport]:
    """Send the writes and record their results. Return the schedules whose precondition failed.

    A batch has no preconditions, so each schedule gets its own request.
    """
    client, failures = session.client, list[Exception]()

    def store(write: _Write) -> int | WheelschedError | None:
        if failures:
            return None
        if not write.body:
            return write.version
        method, condition = ("PUT", {"If-None-Match": "*"}) if write.version is None else ("PATCH", _if_match(write.version))
        try:
            answer = client.request(method, _path(write.schedule.name), exact_json.encode(write.body), headers=condition)
        except (CommandFailed, WheelschedError) as error:
            if isinstance(error, WheelschedError) and is_rejection(error):
                return error
            failures.append(error)
            return None
        return int(exact_json.read(answer)["version"])

    overtaken = []
    with session.output.progress() as bar:
        task = bar.add_task("storing schedules", total=len(writes)) if bar and writes else None
        for write, result in zip(writes, concurrently(store, writes), strict=True):
            name = write.schedule.name
            if isinstance(result, VersionMismatch):
                overtaken.append(write.schedule)
            elif isinstance(result, WheelschedError):
                outcome.refused.append(
                    (name, {"code": result.code, "status": result.status, "title": result.title, "detail": result.detail})
                )
            elif result is not None:
                outcome.applied.append({"name": name, "version": result})
                outcome.unchanged += result == write.version
                if write.kept:
                    outcome.edited[name] = list(write.kept)
            if bar is not None and task is not None:
                bar.advance(task)
    if failures:
        raise failures[0]
    return overtaken


def _fetch(session: CommandContext, name: str) -> dict[str, Any] | None:
    try:
        stored: dict[str, Any] = session.remote.get(_path(name))
    except NotFound:
        return None
    return stored


def _path(name: str) -> str:
    return f"/v1/schedules/{name}"


def _if_match(version: int) -> dict[str, str]:
    return {"If-Match": f'"v{version}"'}


def _why_taken(plan: ImportPlan, schedule: Mapping[str, Any]) -> str | None:
    """Return why storing `plan` must not replace an existing schedule, or None if it may."""
    if _mark(schedule) is None:
        return "a schedule that was not imported has this name; delete that one, or import with --prefix"
    if not _is_of(plan, schedule):
        return f"the import {_mark(schedule)!r} has this name; pass its path as --source if it is the same source, or else use --prefix"
    if schedule["job_template"].get("tasks"):
        return "it has become a flow since it was imported; change it with `wheelsched schedules set`"
    return None


def _existing_schedules(session: CommandContext, plan: ImportPlan) -> dict[str, dict[str, Any]]:
    """Fetch the existing schedules that have a name in `plan`, or were imported from the same source, by name."""
    planned = {schedule.name for schedule in plan.schedules}
    found: dict[str, dict[str, Any]] = {}
    with session.output.progress() as bar:
        task = bar.add_task("reading existing schedules", total=None) if bar else None
        for schedule in session.remote.listed(session.client.schedules.list, key="schedules", limit=None):
            if schedule["name"] in planned or _is_of(plan, schedule):
                found[schedule["name"]] = schedule
            if bar is not None and task is not None:
                bar.advance(task)
    return found


def _first(plan: ImportPlan, name: str) -> str | None:
    from wheelsched.cron.importers import first_of

    return first_of(name) if plan.source == "crontab" else None


def _mark(schedule: Mapping[str, Any]) -> str | None:
    from wheelsched.cron.importers import MARK

    mark: str | None = schedule["job_template"].get("labels", {}).get(MARK)
    return mark


def _is_of(plan: ImportPlan, schedule: Mapping[str, Any]) -> bool:
    return plan.mark is not None and _mark(schedule) == plan.mark


def _find_obsolete(plan: ImportPlan, there: Mapping[str, Any], put: set[str], outcome: ImportOutcome, mode: ApplyMode) -> list[str]:
    """Return the existing schedules that duplicate one in `put` and, with `prune`, those that the source no longer has.

    `there` has the existing schedules by name. With `shadow`, only shadow schedules, which run nothing, may be deleted. Those that must
    stay are recorded in `outcome`.
    """
    planned, obsolete = {schedule.name for schedule in plan.schedules}, []
    with_problem = {name for problem in plan.problems for name in problem.names}
    is_complete = not plan.unidentified
    for name, schedule in there.items():
        if name in planned or (mode.shadow and not schedule["shadow"]) or _why_taken(plan, schedule):
            continue
        is_double = _first(plan, name) in put
        if not (is_double or mode.is_whole_source):
            continue
        # Repeated commands are numbered, so an unreadable line shifts the names. Then only a schedule with the same times is a double.
        if name in with_problem or not (is_complete or (is_double and _is_replaced(plan, name, schedule))):
            outcome.kept.append(name)
            continue
        # An empty source more likely comes from a failed command than from removing every schedule, so it prunes nothing.
        if not is_double and not (mode.prune and planned):
            outcome.gone.append(name)
            continue
        obsolete.append(name)
    return obsolete


def _delete(session: CommandContext, schedules: Sequence[Mapping[str, Any]], outcome: ImportOutcome) -> None:
    for schedule in schedules:
        name = schedule["name"]
        try:
            with suppress(NotFound):
                session.remote.call("DELETE", _path(name), headers=_if_match(schedule["version"]))
        except VersionMismatch:
            outcome.taken[name] = "it was changed during the import, so it was not deleted; repeat the command"
            continue
        except (CommandFailed, WheelschedError) as error:
            outcome.stopped = failure_of(error)
            return
        outcome.deleted.append(name)


def _is_replaced(plan: ImportPlan, name: str, schedule: Mapping[str, Any]) -> bool:
    """Return whether the plan runs the schedule's command at the same times under another name."""
    times = (schedule.get("cron"), schedule.get("every_s"), schedule.get("time_zone") or "UTC")
    first = _first(plan, name)
    return any(first in (one.name, _first(plan, one.name)) and (one.cron, one.every_s, one.time_zone) == times for one in plan.schedules)


def report_preview(output: Output, plan: ImportPlan, outcome: ImportOutcome) -> None:
    _report_left_alone(output, outcome, "would not be stored", "would keep")
    _report_others(output, plan, outcome, "no longer in the source, so --apply would delete this")


def report_outcome(session: CommandContext, plan: ImportPlan, outcome: ImportOutcome, *, shadow: bool) -> None:
    output = session.output
    for name, problem in outcome.refused:
        output.say(f"rejected: {name}: {problem.get('detail')}")
    _report_left_alone(output, outcome, "not stored", "kept")
    mode = " in shadow mode: they record what would have run, and run nothing" if shadow else ""
    output.say(f"{counted(len(outcome.applied), 'schedule')} stored at {session.remote.url}{mode}")
    if outcome.unchanged:
        output.say(f"{outcome.unchanged} of them already had this definition")
    _report_others(output, plan, outcome, "no longer in the source, so deleted")
    if not outcome.is_complete(plan):
        live = "; those that were stored are live, so remove only them from the old scheduler" if outcome.applied and not shadow else ""
        output.say(f"the import is incomplete{live}")
    elif outcome.applied and not shadow:
        output.say("the schedules are live; stop the old scheduler, or jobs will run twice")


def _report_left_alone(output: Output, outcome: ImportOutcome, not_stored: str, kept: str) -> None:
    for name, why in outcome.taken.items():
        output.say(f"{not_stored}: {name}: {why}")
    for name, fields in outcome.conflicts.items():
        conflict = f"it was changed after it was imported, and conflicts with the source in {', '.join(fields)}"
        output.say(f"{not_stored}: {name}: {conflict}; make the two agree, or take the source's values with --overwrite")
    for name, fields in outcome.edited.items():
        output.say(f"{name}: {kept} what was changed after it was imported: {', '.join(fields)}")


def _report_others(output: Output, plan: ImportPlan, outcome: ImportOutcome, deleted: str) -> None:
    empty = "the source is now empty, so delete them manually if that is intended"
    kept = "kept unchanged, because the entry in the source has a problem"
    if plan.unidentified:
        kept = f"kept, because the problem at {plan.unidentified[0].place} could concern any schedule; nothing is pruned until it is fixed"
    for names, message in (
        (outcome.kept, kept),
        (outcome.live, "already live, so left unchanged; `wheelsched schedules set NAME --shadow` stops one"),
        (outcome.deleted, deleted),
        (outcome.gone, f"no longer in the source, but kept; {'--prune deletes them' if plan.schedules else empty}"),
    ):
        if names:
            output.say(f"{', '.join(names)}: {message}")
