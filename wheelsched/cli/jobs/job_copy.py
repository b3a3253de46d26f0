"""`wheelsched jobs copy`: enqueue jobs again as new ones. For a single job, the console's `copy.js` follows the same rules."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

import click

from wheelsched.cli.jobs.bulk import filter_of, filter_options
from wheelsched.cli.jobs.job_copy_rules import DEFAULT_KEY, CopyRules, OriginalJob
from wheelsched.cli.jobs.short_ids import full_id
from wheelsched.cli.shared.batch_requests import once
from wheelsched.cli.shared.blob_transfer import download_payload, upload_again
from wheelsched.cli.shared.errors import OK, CommandFailed
from wheelsched.cli.shared.options import JSON, KEY, TIME, CommandContext, confirm, remote_options
from wheelsched.cli.shared.output import print_notice
from wheelsched.core import exact_json
from wheelsched.core.celery_jobs import without_envelope
from wheelsched.core.envelopes import is_envelope
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import parse_instant
from wheelsched.core.schemas.enums import FINAL

# A single copy is due now, so it has no window. Its queue and payload are passed separately.
_NOT_OPTIONS: Final = ("timing", "queue", "payload")
_DROPPED_SHOWN_MAX: Final = 10
_BULK_KEY_LENGTH_MAX: Final = 200


@click.command()
@click.argument("job_ids", nargs=-1, metavar="[JOB_ID]...")
@click.option(
    "--payload",
    "new_payload",
    type=JSON,
    metavar="JSON",
    help="With one id, the copy's whole payload. Use @FILE for a file, or @- for stdin.",
)
@click.option("--discard/--no-discard", default=None, help="Whether to delete DEAD originals. They are kept unless you agree at a prompt.")
@click.option("--idempotency-key", "--key", "key", type=KEY, help="Identifies this request, so that repeating it creates no second job.")
@click.option(
    "--keep-time/--no-keep-time",
    default=None,
    help="Make each copy due when its original is or was, or now. One of them is required if a job was due later.",
)
@partial(filter_options, payload_flag="--payload-contains")
@click.option("--finished-from", type=TIME, help="Only jobs that finished or were cancelled at or after this time.")
@click.option("--finished-to", type=TIME, help="Only jobs that finished or were cancelled before this time.")
@click.option("--source-url", metavar="URL", help="Read the jobs from this cluster, such as a restore on hold, and create them at --url.")
@click.option("--source-token-file", metavar="FILE", help="A file with the token for --source-url, which gets no other token.")
@click.option("--source-ca-file", metavar="FILE", help="Like --ca-file, for --source-url.")
@click.option("--source-cert-file", metavar="FILE", help="Like --cert-file, for --source-url.")
@click.option("--dry-run", is_flag=True, help="Show what would be copied, without creating anything.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_options
def copy(
    session: CommandContext, job_ids: tuple[str, ...], new_payload: bytes | None, discard: bool | None, key: str | None, **options: Any
) -> int:
    """Enqueue copies of one job or many.

    With one id, the copy is due now, and keeps the queue, target, labels, job key, priority, retry policy, timeout and retention,
    and the start deadline of a job that never started.
    --payload replaces the whole payload. So save the one that `jobs get --json` shows in a file, correct it there, and keep the original
    until the copy has succeeded. If the copy would lack any fields, the command names them.

    With several ids, a filter, or any option from --keep-time to --yes, it is a bulk copy, which is safe to repeat. Without --status,
    a filter selects CANCELLED and SKIPPED jobs or, with --source-url, unfinished ones. The command names each job that it cannot
    reproduce, and then exits with 1.

    \b
    Example:
      wheelsched jobs copy job_01j9x2m4r8t6v0c3e5g7k9n1p4 --payload @payload.json --no-discard
      wheelsched jobs copy --queue mail --status CANCELLED --finished-from 2026-11-05T09:00:00Z --keep-time
      wheelsched jobs copy --source-url http://127.0.0.1:8090 --source-token-file restore-token --keep-time
    """
    is_bulk = any(options[name] is not None for name in ("spares_upcoming", "keep_time")) or any(
        value is not False and value not in (None, (), {}) for value in options.values()
    )
    if len(job_ids) == 1 and not is_bulk:
        _copy_one(session, job_ids[0], new_payload, discard, key)
        return OK
    if discard and options["source_url"] is not None:
        raise click.UsageError("--discard cannot be combined with --source-url, which is only read")
    if new_payload is not None:
        raise click.UsageError("--payload needs one job id and no option of a bulk copy; to search, use --payload-contains")
    return _copy_many(session, job_ids, key, discard, **options)


def _copy_many(
    session: CommandContext,
    job_ids: tuple[str, ...],
    key: str | None,
    discard: bool | None,
    *,
    keep_time: bool | None,
    source_url: str | None,
    dry_run: bool,
    yes: bool,
    **options: Any,
) -> int:
    # Imported here, because every other `jobs` command starts faster without SQLite.
    from wheelsched.cli.jobs.job_copy_bulk import BulkCopy, CopySelection

    access: Any = {name: file for name in ("token_file", "ca_file", "cert_file") if (file := options.pop(f"source_{name}"))}
    start, end = (None if (at := options.pop(name)) is None else parse_instant(at) for name in ("finished_from", "finished_to"))
    chosen, has_period = filter_of(**options), (start, end) != (None, None)
    statuses, has_source = chosen.get("status", ()), source_url is not None
    if access and not has_source:
        raise click.UsageError("--source-token-file, --source-ca-file and --source-cert-file need --source-url")
    if job_ids and chosen.keys() - {"status"}:
        raise click.UsageError("give either job ids or a filter; only --status, --finished-from and --finished-to can narrow ids")
    if not (job_ids or chosen.keys() - {"upcoming_runs"} or has_period or has_source):
        raise click.UsageError("give job ids or a filter, such as --queue or --label")
    if start is not None and end is not None and start >= end:
        raise click.UsageError("--finished-from must be before --finished-to")
    if not has_source and ("job_key" in chosen or not set(statuses) <= set(FINAL)):
        raise click.UsageError("this filter selects unfinished jobs, which would run twice; they can be copied only with --source-url")
    if has_source and has_period and not (statuses or job_ids):
        raise click.UsageError("--source-url selects unfinished jobs; to select by when jobs finished, add --status")
    if len(key or "") > _BULK_KEY_LENGTH_MAX:
        raise click.UsageError(f"--key of a bulk copy may have up to {_BULK_KEY_LENGTH_MAX} characters, because each job's id is added")
    bulk = BulkCopy(session, CopyRules(statuses, keep_time, key or DEFAULT_KEY, has_source), source_url, access)
    return bulk.run(CopySelection(job_ids, chosen, start, end), dry_run=dry_run, yes=yes, discard=discard)


def _copy_one(session: CommandContext, job_id: str, payload: bytes | None, discard: bool | None, key: str | None) -> None:
    job_id, jobs = full_id(session, job_id), session.client.jobs
    original = OriginalJob(session.remote.call_raw(jobs.get, job_id, fetch_blob=False))
    _check_original(original, discard)
    options = {name: original[name] for name in original.kept_fields() if name not in _NOT_OPTIONS}
    stored = download_payload(session.remote, job_id) if "payload_ref" in original else bytes(original.raw["payload"])
    if (call := without_envelope(stored)) is not None:
        if payload is None and "args" not in exact_json.read(call):
            raise CommandFailed(f"the arguments of {job_id} are not plain JSON; give them with --payload", code="not-copyable")
        payload = call if payload is None else without_envelope(payload) or payload
        # The job key is the original's task id, and the label counts that task's retries.
        options["job_key"] = None
        options["labels"].pop("retry", None)
        print_notice("The copy gets its own Celery task id, and continues no chain, group or chord.")
    if payload is None and "payload_ref" in original:
        options["payload_ref"] = original["payload_ref"]
    elif (payload or stored) != b"null":
        options["payload"] = payload or stored
    # A script may run in a terminal too. It never gets a prompt if it says what to do with a dead original.
    asks = discard is None and original["status"] == "DEAD" and sys.stdin.isatty() and sys.stdout.isatty()
    if payload is not None and (dropped := _describe_dropped(call or stored, payload)):
        print_notice(f"warning: --payload replaces the whole payload, so the copy lacks {dropped}")
        if asks:
            confirm("enqueue it anyway")
    create = partial(once, session, jobs.create, original["queue"], key=key)
    try:
        job = create(**options)
    except InvalidRequest:
        if "payload_ref" not in options:
            raise
        # The original's blob is too old to attach.
        job = create(**options | {"payload_ref": upload_again(session.remote, stored, options["payload_ref"])})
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


def _check_original(job: OriginalJob, discard: bool | None) -> None:
    reason = job.obstacle()
    if not reason and "finished_at" not in job:
        reason = f"still {job['status']}; cancel it first, or change it with `jobs set`"
    if not reason and discard and job["status"] != "DEAD":
        reason = f"{job['status']}, and --discard deletes only a DEAD job"
    if reason:
        raise CommandFailed(f"cannot copy {job['job_id']}: it is {reason}", code="not-copyable")
