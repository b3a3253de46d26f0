"""`wheelsched jobs copy`: enqueue a finished job again as a new one. The console's `copy.js` follows the same rules."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import click

from wheelsched.cli.batch_requests import once
from wheelsched.cli.errors import CommandFailed
from wheelsched.cli.options import JSON, KEY, CommandContext, remote_options
from wheelsched.cli.output import print_notice
from wheelsched.cli.short_ids import full_id
from wheelsched.client import Job
from wheelsched.core import exact_json
from wheelsched.core.celery_jobs import without_envelope
from wheelsched.core.envelopes import is_envelope

# The fields that mark a job which cannot stand alone, and what to do instead.
_NOT_COPIED: Final = {
    "tasks": "a flow; rerun its tasks with `jobs clear`",
    "flow_run": "a flow's task; rerun it with `jobs clear`",
    "children": "a parent, and a copy would have no children; use `jobs redrive` if it is DEAD",
    "schedule": "a schedule's run; use `schedules run`",
}
_DROPPED_SHOWN_MAX: Final = 10


@click.command()
@click.argument("job_id")
@click.option("--payload", type=JSON, metavar="JSON", help="The copy's whole payload. Use @FILE to read a file, or @- for stdin.")
@click.option("--discard/--no-discard", default=None, help="Whether to delete a DEAD original. It is kept unless you agree at a prompt.")
@click.option("--idempotency-key", "--key", "key", type=KEY, help="Identifies this request, so that repeating it creates no second job.")
@remote_options
def copy(session: CommandContext, job_id: str, payload: bytes | None, discard: bool | None, key: str | None) -> None:
    """Enqueue a copy of a finished job.

    The copy is due now, and keeps the queue, target, labels, job key, priority, retry policy and timeout.

    --payload replaces the whole payload. So save the one that `jobs get --json` shows in a file, correct it there, and keep the original
    until the copy has succeeded. If the copy would lack any fields, the command names them.

    \b
    Example:
      wheelsched jobs copy job_01j9x2m4r8t6v0c3e5g7k9n1p4 --payload @payload.json --no-discard
    """
    job_id, jobs = full_id(session, job_id), session.client.jobs
    shown = session.remote.call_json(jobs.get, job_id, fetch_blob=False)
    _check_original(shown, discard)
    original = jobs.get(job_id, fetch_blob=False)
    options = _options_of(original)
    stored = session.client.request("GET", f"/v1/jobs/{job_id}/payload") if original.payload_ref else bytes(original.payload_raw)
    if (call := without_envelope(stored)) is not None:
        if payload is None and "args" not in exact_json.read(call):
            raise CommandFailed(f"the arguments of {job_id} are not plain JSON; give them with --payload", code="not-copyable")
        payload = call if payload is None else without_envelope(payload) or payload
        # The job key is the original's task id, and the label counts that task's retries.
        options["job_key"] = None
        options["labels"].pop("retry", None)
        print_notice("The copy gets its own Celery task id, and continues no chain, group or chord.")
    if payload is None and original.payload_ref:
        options["payload_ref"] = original.payload_ref
    elif (payload or stored) != b"null":
        options["payload"] = payload or stored
    # A script may run in a terminal too. It never gets a prompt if it says what to do with a dead original.
    asks = discard is None and original.status == "DEAD" and sys.stdin.isatty() and sys.stdout.isatty()
    if payload is not None and (dropped := _describe_dropped(call or stored, payload)):
        print_notice(f"warning: --payload replaces the whole payload, so the copy lacks {dropped}")
        if asks:
            click.confirm("enqueue it anyway?", abort=True, err=True)
    job = once(session, jobs.create, original.queue, key=key, **options)
    session.output.result(job, f"{job['job_id']} {job['status']} in queue {job['queue']}, as a copy of {job_id}")
    if asks:
        discard = click.confirm("discard the dead original?", err=True)
    if discard:
        jobs.discard(job_id)
        session.output.say(f"discarded {job_id}")


def _describe_dropped(original: bytes, payload: bytes) -> str:
    """Name the first fields that only the original has. Return an empty string if there are none, or if it is encoded or not JSON."""
    if is_envelope(original):
        return ""
    try:
        paths = list(islice(_dropped_paths(exact_json.read(original), exact_json.read(payload)), _DROPPED_SHOWN_MAX + 1))
    except ValueError:
        return ""
    return ", ".join(paths[:_DROPPED_SHOWN_MAX]) + (" and more" if len(paths) > _DROPPED_SHOWN_MAX else "")


def _dropped_paths(original: object, copied: object) -> Iterator[str]:
    """Yield the paths of the values that `copied` lacks, such as `args[1]` or `kwargs.cents`, outermost first."""
    pending = deque([("", original, copied)])
    while pending:
        path, old, new = pending.popleft()
        kept = _members(new)
        for name, value in _members(old).items():
            if name in kept or _members(value):
                pending.append((path + name, value, kept.get(name)))
            elif path + name not in (".args", ".kwargs"):  # If these are empty, they pass nothing.
                yield (path + name).removeprefix(".")


def _members(value: object) -> dict[str, object]:
    if isinstance(value, dict):
        return {f".{name}": member for name, member in value.items()}
    if isinstance(value, list):
        return {f"[{index}]": item for index, item in enumerate(value)}
    return {}


def _check_original(job: dict[str, Any], discard: bool | None) -> None:
    reasons = [reason for field, reason in _NOT_COPIED.items() if field in job]
    if "finished_at" not in job:
        reasons.append(f"still {job['status']}; cancel it first, or change it with `jobs set`")
    if not job.keys() & {"payload", "payload_ref"}:
        reasons.append("in a private queue; use a token with the operate scope")
    if discard and job["status"] != "DEAD":
        reasons.append(f"{job['status']}, and --discard deletes only a DEAD job")
    if reasons:
        raise CommandFailed(f"cannot copy {job['job_id']}: it is {reasons[0]}", code="not-copyable")


def _options_of(job: Job) -> dict[str, Any]:
    retry = dict(job.retry)
    if "for_s" in retry:
        del retry["max_attempts"]
    target = {name: value for name, value in job.target.items() if name != "timeout_s"}
    return {
        "target": target,
        "labels": dict(job.labels),
        "job_key": job.job_key,
        "priority": job.priority,
        "retry": retry,
        "timeout_s": job.timeout_s,
    }
