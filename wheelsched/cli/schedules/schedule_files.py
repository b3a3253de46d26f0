"""`wheelsched schedules put --from`: stores the schedules of a file that was written by hand or printed by `schedules list`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import IO, Any, Final, Literal

from wheelsched.cli.schedules.schedule_export import (
    Document,
    ExportedSchedule,
    compact_json,
    is_listing,
    is_printed,
    name_some,
    parts_with_blobs,
)
from wheelsched.cli.shared.batch_requests import REFUSED_SHOWN, BatchSendResult, concurrently, is_rejection, lines_of, send
from wheelsched.cli.shared.blob_transfer import upload_again
from wheelsched.cli.shared.errors import FAILURE, OK, USAGE, CommandFailed
from wheelsched.cli.shared.node_client import BatchItemResult, NodeConnection
from wheelsched.cli.shared.options import CommandContext
from wheelsched.cli.shared.output import advancer, print_notice
from wheelsched.client.encoding import path_segment
from wheelsched.client.transport import Repeat
from wheelsched.core import exact_json
from wheelsched.core.errors import Forbidden, InvalidRequest, NameTaken, NotFound, WheelschedError

# A pause gets its note only if the schedule exists and is not paused. So a placeholder without times, which never runs, is paused first and
# then replaced. This label marks it, so that a repeated command completes it.
_PLACEHOLDER_LABEL: Final = "wheelsched.incomplete"


@dataclass(slots=True)
class _Entry:
    """One schedule of the file. `exported` is None if it was written by hand, and `text` is then sent unchanged."""

    line: int
    name: str
    text: bytes = b""
    exported: ExportedSchedule | None = None
    action: Literal["create", "replace", "keep"] = "create"
    is_paused_there: bool = False
    problem: WheelschedError | None = None


def put_from_file(session: CommandContext, source: IO[bytes], *, dry_run: bool, only_missing: bool) -> int:
    """Store a file's schedules, and return the exit code."""
    lines = lines_of(source, "a name and a job_template")
    first = list(islice(lines, 1))
    if dry_run or only_missing or any(is_listing(item) or is_printed(item) for _, _, item in first):
        return _put_compared(session, _entries(chain(first, lines)), dry_run=dry_run, only_missing=only_missing)
    # Without a comparison, a file of any size is streamed, and the token needs no read scope.
    return _store(session, ((_Entry(line, ""), text) for line, text, _ in chain(first, lines)), [], kept=0, total=None)


def _entries(lines: Iterable[tuple[int, bytes, Document]]) -> list[_Entry]:
    entries = []
    for line, text, item in lines:
        for schedule in item["schedules"] if is_listing(item) else [item]:
            if not isinstance(schedule, dict) or not isinstance(schedule.get("name"), str) or not schedule["name"]:
                raise CommandFailed(f"line {line}: a schedule has no name; nothing was sent", exit_code=USAGE, code="usage")
            entry = _Entry(line, schedule["name"])
            entries.append(entry)
            if not is_printed(schedule):
                entry.text = text if schedule is item else compact_json(schedule)
                continue
            try:
                entry.exported = ExportedSchedule.parse(schedule)
            except InvalidRequest as error:
                entry.problem = error
    return entries


def _put_compared(session: CommandContext, entries: list[_Entry], *, dry_run: bool, only_missing: bool) -> int:
    """Compare the entries with the stored schedules, show a preview, and store those that differ."""
    session.client.queues.list(limit=1)  # Later, a wrong URL or tenant would look like missing schedules.
    with session.output.progress() as bar:
        advance = advancer(bar, "comparing schedules", len(entries))
        for _ in concurrently(partial(_compare, session.remote, only_missing=only_missing), entries):
            advance(1)
    kept = sum(entry.action == "keep" for entry in entries)
    refused = [entry for entry in entries if entry.problem and entry.action != "keep"]
    wanted = [entry for entry in entries if not entry.problem and entry.action != "keep"]
    names = {action: [entry.name for entry in wanted if entry.action == action] for action in ("create", "replace")}
    for action, some in names.items():
        if some and not session.output.as_json:
            print_notice(f"to {action}: {name_some(some)}")
    if dry_run:
        summary = f"would create {len(names['create'])} schedules and replace {len(names['replace'])}"
        fields = {"stored": 0, "would_create": names["create"], "would_replace": names["replace"]}
        return _report(session, summary, fields, [_rejection(entry) for entry in refused], kept)

    def requests() -> Iterator[tuple[_Entry, bytes]]:
        for entry in concurrently(partial(_prepare, session.remote), wanted):
            if entry.problem:
                refused.append(entry)
            else:
                yield entry, entry.text

    return _store(session, requests(), refused, kept=kept, total=len(wanted))


def _compare(remote: NodeConnection, entry: _Entry, *, only_missing: bool) -> None:
    """Decide what to do with an entry."""
    try:
        existing = exact_json.read(remote.client.request("GET", f"/v1/schedules/{path_segment(entry.name)}"))
    except NotFound:
        return
    except (InvalidRequest, ValueError):
        entry.problem = InvalidRequest("this is not a valid name for a schedule")
        return
    entry.is_paused_there = existing["paused"]
    if _PLACEHOLDER_LABEL not in existing["job_template"]["labels"]:
        entry.action = "keep" if only_missing or (entry.exported is not None and entry.exported.matches(existing)) else "replace"


def _prepare(remote: NodeConnection, entry: _Entry) -> _Entry:
    """Upload an exported schedule's blobs, give it its pause's note, and set the entry's `text` or `problem`."""
    if (exported := entry.exported) is None:
        return entry
    try:
        for part in parts_with_blobs(exported.definition):
            ref = part["payload_ref"]
            part["payload_ref"] = upload_again(remote, exported.blobs.get(ref) or _stored_blob(remote, ref), ref)
        if exported.note and not entry.is_paused_there:
            template = {"queue": exported.definition["job_template"].get("queue"), "labels": {_PLACEHOLDER_LABEL: "true"}}
            with suppress(NameTaken):
                remote.client.request("POST", "/v1/schedules", {"name": entry.name, "job_template": template}, repeat=Repeat.ALWAYS)
            remote.client.request("POST", f"/v1/schedules/{entry.name}:pause", {"note": exported.note}, repeat=Repeat.ALWAYS)
        entry.text = compact_json(exported.definition)
    except WheelschedError as error:
        if not is_rejection(error):
            raise
        entry.problem = error
    return entry


def _delete_placeholder(remote: NodeConnection, name: str) -> None:
    with suppress(NotFound):
        if _PLACEHOLDER_LABEL in remote.client.schedules.get(name).labels:
            remote.client.schedules.delete(name)


def _stored_blob(remote: NodeConnection, ref: str) -> bytes:
    try:
        return remote.client.get_blob(ref)
    except (Forbidden, NotFound, ValueError) as error:
        raise InvalidRequest(f"the file lacks its blob, which cannot be read here ({error}); use `schedules list --export`") from None


def _store(
    session: CommandContext, requests: Iterable[tuple[_Entry, bytes]], refused: list[_Entry], *, kept: int, total: int | None
) -> int:
    """Send the requests and report the result. `refused` has the entries that were rejected before they were sent, and may still grow."""
    existed = 0

    def on_done(entry: _Entry, result: BatchItemResult) -> None:
        nonlocal existed
        existed += result.status == 200 if total is None else entry.action == "replace"

    sent: BatchSendResult[_Entry] = send(
        session,
        "/v1/schedules:batch",
        "schedules",
        requests,
        doing="storing schedules",
        done="schedules stored",
        resume_hint="repeat the command; schedules that were already stored will not change",
        on_done=on_done,
        total=total,
    )
    rejections = [*map(_rejection, refused), *(_rejection(entry) | {"problem": problem} for entry, problem in sent.refused)]
    fields = {"stored": sent.done} | ({"existed": existed} if existed else {})
    code = _report(session, f"{sent.done} schedules stored", fields, rejections, kept)
    if existed and not session.output.as_json:
        print_notice(f"{existed} of the stored schedules already existed.")
    if sent.stopped is not None:
        raise sent.stopped
    for entry, _ in sent.refused:
        if entry.exported is not None and entry.exported.note and entry.action == "create":
            _delete_placeholder(session.remote, entry.name)
    return code


def _rejection(entry: _Entry) -> Document:
    problem = entry.problem and {"code": entry.problem.code, "detail": entry.problem.detail}
    return {"line": entry.line, **({"name": entry.name} if entry.name else {}), "problem": problem}


def _report(session: CommandContext, summary: str, fields: dict[str, Any], rejections: list[Document], kept: int) -> int:
    output = session.output
    output.result(fields | ({"unchanged": kept} if kept else {}) | {"refused": rejections})
    output.say(f"{summary}, {len(rejections)} rejected" + (f", {kept} left unchanged" if kept else ""))
    for rejection in rejections[:REFUSED_SHOWN]:
        place = rejection.get("name") or f"line {rejection['line']}"
        output.say(f"  {place}: {rejection['problem'].get('detail')}")
    if len(rejections) > REFUSED_SHOWN:
        output.say(f"  and {len(rejections) - REFUSED_SHOWN} more; use --json to see all")
    return FAILURE if rejections else OK
