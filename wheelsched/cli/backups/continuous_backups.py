"""`wheelsched backups`, and what `verify` and `restore` do for a continuous backup."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from wheelsched.cli.shared.errors import FAILURE, OK, CommandFailed
from wheelsched.cli.shared.options import CommandContext, json_option, remote_options
from wheelsched.cli.shared.output import Output, advancer
from wheelsched.core.errors import Unavailable
from wheelsched.core.instants import format_instant
from wheelsched.core.platforms import path_of_file_url
from wheelsched.core.progress import describe_remaining, percent_done
from wheelsched.core.settings import Settings
from wheelsched.core.urls import check_store_url
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.per_process_settings import replicates_blobs

if TYPE_CHECKING:
    from rich.progress import Progress

    from wheelsched.model.rows import GroupState
    from wheelsched.services.backup.continuous.later_jobs import LaterJobs
    from wheelsched.services.backup.continuous.rebuild import TimelineReader
    from wheelsched.services.backup.continuous.timelines import Timeline
    from wheelsched.services.backup.format import BackupManifest
    from wheelsched.services.backup.restore_data_dirs import ReplayGroups
    from wheelsched.store import Store
    from wheelsched.store.object_store import ObjectStore


@click.group()
def backups() -> None:
    """Inspect continuous backups, which the nodes write to backups.url.

    \b
    Example:
      wheelsched backups status
      wheelsched backups list s3://my-bucket/wheelsched/backups
    """


@backups.command()
@remote_options
def status(session: CommandContext) -> int:
    """Show how current a running cluster's backup is.

    Exits with 1 if it is off or behind, or reports a problem.

    \b
    Example:
      wheelsched backups status
    """
    output, info = session.output, session.remote.get("/v1/backups/continuous")
    output.result(info)
    if info["state"] == "off":
        output.say("continuous backups are off; set backups.url on all nodes")
    elif info["state"] == "held":
        output.say(f"{info['url']}: no backup is written until `wheelsched cluster release`")
    else:
        output.say(f"{info['url']}: {info['state']}, lagging by {info['lag_s']:,.0f} s (backups.lag_max_s is {info['lag_max_s']})")
    if info["restorable_from"]:
        output.say(f"timeline {info['timeline']} can be restored from {info['restorable_from']} to {info['restorable_until']}")
    rows = [
        ("meta" if group["group"] is None else group["group"], group["node"], f"{group['lag_s']:,.0f} s", _base_copy(group), group["error"])
        for group in info["groups"]
        if group["error"] or group["base_copy_progress"] is not None or group["lag_s"] > info["lag_max_s"]
    ]
    if rows:
        output.table((">GROUP", "NODE", ">LAG", "BASE COPY", "~ERROR"), rows)
    problems = [text for text in (info["error"], info.get("warning")) if text]
    for problem in problems:
        output.say(problem, mark=click.style("problem: ", fg="red"))
    return FAILURE if problems or info["state"] in ("off", "behind") else OK


def _base_copy(group: dict[str, Any]) -> str:
    if group["base_copy_progress"] is None:
        return str(group["base_copy_at"] or "waiting")
    left_s = group["base_copy_remaining_s"]
    return f"{percent_done(group['base_copy_progress'], 1)}%" + ("" if left_s is None else f", {describe_remaining(left_s)}")


@backups.command("list")
@click.argument("url")
@json_option
def list_timelines(output: Output, url: str) -> int:
    """Show the times to which the backup at URL can be restored.

    URL is the cluster's backups.url, or a directory. No node has to be running.

    \b
    Example:
      wheelsched backups list s3://my-bucket/wheelsched/backups
    """
    from wheelsched.services.backup.continuous.timelines import read_timelines, summarize

    with reporting_errors(url):
        timelines = asyncio.run(read_timelines(open_store(url)))
    rows = [
        (timeline.id, timeline.about.cluster, format_instant(first), format_instant(last))
        for timeline in timelines
        for first, last in timeline.ranges
    ]
    output.listing("timelines", [_summary(timeline) for timeline in timelines], ("TIMELINE", "CLUSTER", "FROM", "UNTIL"), rows)
    for timeline in timelines:
        if timeline.lost and not timeline.faults:
            output.say(summarize(list(timeline.lost.values())), mark=click.style("problem: ", fg="red"))
        if timeline.faults and not timeline.is_unfinished:
            output.say(timeline.describe(), mark=click.style("problem: ", fg="red"))
        elif not timeline.ranges:
            output.say(timeline.describe())
    return OK


def _summary(timeline: Timeline) -> dict[str, Any]:
    about = timeline.about if timeline.heads else None
    return {
        "timeline": timeline.id,
        "cluster": about and about.cluster,
        "groups": about and about.group_count,
        "release": about and about.release,
        "ranges": [{"from": format_instant(first), "until": format_instant(last)} for first, last in timeline.ranges],
        "faults": timeline.faults,
        "lost_files": list(timeline.lost),
    }


def open_store(path: str) -> ObjectStore:
    """Open a URL or a local directory, and keep the store's own log out of the command's output."""
    from wheelsched.runtime.logs import setup_logs
    from wheelsched.services.backup.object_store import is_url
    from wheelsched.store.object_store import ObjectStore

    setup_logs(level="warning", format="text")
    url = path if is_url(path) else Path(path).absolute().as_uri()
    try:
        check_store_url(url)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="the URL") from None
    return ObjectStore(url, "the backup")


@contextmanager
def reporting_errors(path: str) -> Iterator[None]:
    from wheelsched.services.backup import BackupUnusable

    try:
        with _reporting_outage(path):
            yield
    except BackupUnusable as error:
        raise CommandFailed(f"{path}: {error}") from error


@contextmanager
def _reporting_outage(path: str) -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        raise CommandFailed(f"cannot copy the backup from {path}: {error.__cause__ or error}") from error


def is_continuous(path: str) -> bool:
    """Return whether `path` holds a continuous backup, and not a one-off backup."""
    from wheelsched.services.backup.continuous.timelines import timeline_ids
    from wheelsched.services.backup.format import MANIFEST

    async def look(objects: ObjectStore) -> bool:
        return bool(await timeline_ids(objects)) and await objects.size(MANIFEST) is None

    if path.startswith("file:///") and not (folder := path_of_file_url(path)).is_dir():
        raise CommandFailed(f"{folder} is not a directory")  # opening it as a store would create it
    with reporting_errors(path):
        return ("://" in path or Path(path).is_dir()) and asyncio.run(look(open_store(path)))


def verify_timelines(output: Output, path: str, only: str | None, blobs_url: str) -> int:
    from wheelsched.services.backup.continuous.rebuild import TimelineReader
    from wheelsched.services.backup.continuous.timelines import read_timelines
    from wheelsched.services.backup.continuous.verification import bytes_to_verify, verify
    from wheelsched.store.errors import StoreError

    objects = open_store(path)
    faults: list[str] = []
    with reporting_errors(path), output.progress() as bar:
        timelines = asyncio.run(read_timelines(objects, only))
        has_backup = not all(timeline.is_unfinished for timeline in timelines)
        for number, timeline in enumerate(timelines):
            if timeline.is_unfinished and has_backup:
                continue
            reader = TimelineReader(objects, timeline)
            reader.on_bytes = advancer(bar, f"bytes of timeline {timeline.id}", bytes_to_verify(timeline))
            try:
                # Only the cluster that wrote last still keeps its blobs.
                is_last = number == len(timelines) - 1 and bool(timeline.heads)
                faults += asyncio.run(verify(reader, (blobs_url or timeline.about.blobs_url) if is_last else ""))
                timelines[number] = reader.timeline
            except (OSError, StoreError) as error:
                raise CommandFailed(f"cannot replay the backup in TMPDIR: {error}") from error
    output.result({"ok": not faults, "faults": faults, "timelines": [_summary(timeline) for timeline in timelines]})
    for fault in faults:
        output.say(fault, mark=click.style("problem: ", fg="red"))
    output.say(*(timeline.describe() for timeline in timelines))
    output.say("the backup is damaged; only the times above can be restored" if faults else "the backup is intact")
    return FAILURE if faults else OK


class RestoreSource(NamedTuple):
    """The arguments with which `restore_data_dirs.restore` restores a backup."""

    manifest: BackupManifest
    extras: Sequence[Path] = ()
    replay: ReplayGroups | None = None
    report: RestoreReport | None = None
    blobs: Sequence[str] = ()
    missing_blobs: Collection[str] = ()  # the references of those that are skipped


class RestoreReport(NamedTuple):
    """What the restore of a continuous backup chose and left out. Read it afterwards, because the replay may find damaged files."""

    reader: TimelineReader
    at_ms: int | None
    later: LaterJobs | None
    folder: Path
    running_at_ms: int | None  # the old cluster's last upload, if it may still be running

    def fields(self) -> dict[str, Any]:
        timeline, later = self.reader.timeline, self.later
        lists = later and {"folder": str(self.folder), "complete_until": format_instant(later.until_ms), "counts": dict(later.counts)}
        return {
            "timeline": timeline.id,
            "lost_files": list(timeline.lost),
            "later_jobs": lists,
            "ended_tokens": sorted(self.reader.access_changes.ended_tokens),
            "rotated_signing_secrets": sorted(self.reader.access_changes.rotated_tenants),
            "may_be_growing": self.running_at_ms is not None,
            "later_timelines": [successor.id for successor in self.reader.successors],
        }

    def lines(self) -> Iterator[str]:
        from wheelsched.services.backup.continuous.timelines import summarize

        timeline, later = self.reader.timeline, self.later
        yield f"from {timeline.title}"
        if self.running_at_ms is not None:
            yield (
                f"warning: the old cluster was running at {format_instant(self.running_at_ms)}; unless it has stopped since, it is "
                "running jobs that this restore does not list, so stop it and restore again"
            )
        if timeline.lost:
            yield f"warning: {summarize(list(timeline.lost.values()))}; the restore used other files"
        if self.at_ms is None:
            yield "warning: the groups end at different times, so a job may have finished without the jobs that it created"
        elif (end_ms := timeline.ends_ms[1]) > self.at_ms:
            yield f"left out: all later changes, which the backup has for some or all groups up to {format_instant(end_ms)}"
        if later is not None and later.counts:
            counts = ", ".join(f"{count:,} {kind}" for kind, count in sorted(later.counts.items()))
            yield f"jobs after the restored time: {counts}; {later.describe_outcome()}"
            yield f"their ids are in {self.folder}; the lists are complete up to {format_instant(later.until_ms)}"
        if later is not None and later.is_cut_short:
            until = format_instant(later.until_ms)
            yield f"warning: the backup has a gap or a lost file, so jobs that ran or were created after {until} may not be listed"
        if tokens := sorted(self.reader.access_changes.ended_tokens):
            yield f"these tokens were revoked or rotated later, and stay so: {', '.join(tokens)}"
        if tenants := sorted(self.reader.access_changes.rotated_tenants):
            yield f"these tenants' signing secrets were rotated later, and stay so: {', '.join(tenants)}"
        for successor in self.reader.successors:
            yield (
                f"warning: the cluster may have continued on timeline {successor.id} until {format_instant(successor.ends_ms[1])}; "
                "this restore loses the jobs that were created there and repeats those that ran there, and lists neither"
            )


def rebuild(
    path: str,
    folder: Path,
    targets: Sequence[Settings],
    bar: Progress | None,
    *,
    only: str | None,
    at_ms: int | None,
    latest_per_group: bool,
    without_blobs: bool,
    skip_missing_blobs: bool,
    without_later_jobs: bool,
) -> RestoreSource:
    """Prepare the restore of a continuous backup for the processes `targets`, using `folder` for temporary files.

    The data groups are normally replayed straight into the data directories. They go through files in `folder` only if they must be
    split, or if they determine which blobs to restore.
    """
    from wheelsched.services.backup.continuous.later_jobs import write_later_jobs
    from wheelsched.services.backup.continuous.rebuild import TimelineReader
    from wheelsched.services.backup.continuous.timelines import choose_timeline, read_later_timelines, read_timelines
    from wheelsched.services.backup.restore_data_dirs import groups_needed
    from wheelsched.store.data_directory import BLOBS_NAME, LATER_JOBS_NAME

    def replay(store: Store, groups: Sequence[int]) -> Iterator[tuple[int, GroupState]]:
        reader.on_bytes = advancer(bar, "bytes replayed", reader.bytes_to_replay(groups, at_ms))
        for group in groups:
            with _reporting_outage(path):
                state = asyncio.run(reader.replay_into(store, group, at_ms))
                if wants_blobs and reader.blob_refs:
                    with suggesting_without_blobs():
                        asyncio.run(reader.check_blobs())  # names them, because the backup has none
            yield group, state

    objects = open_store(path)
    with reporting_errors(path):
        read_at_ms, timelines = time.time_ns() // 1_000_000, asyncio.run(read_timelines(objects, only))
        timeline = choose_timeline(timelines, at_ms, targets[0].cluster.name)
        if at_ms is None and not latest_per_group:
            at_ms = timeline.latest_ms()
        timeline.require(at_ms)
        if (count := timeline.about.group_count) > targets[0].cluster.group_count:
            raise CommandFailed(f"the backup has {count} groups, which cannot be merged; set cluster.group_count: {count} or more")
        successors = asyncio.run(read_later_timelines(objects, timeline, timeline.ends_ms[0] if at_ms is None else at_ms))
        running_at_ms = max((each.ends_ms[1] for each in (timeline, *successors) if each.may_be_growing(read_at_ms)), default=None)
        reader = TimelineReader(objects, timeline, skips_missing_blobs=skip_missing_blobs, successors=successors)
        wants_blobs = timeline.about.has_blobs and not without_blobs
        later = None
        if at_ms is not None and not without_later_jobs:
            starts = (timeline.start_of(group, at_ms) for group in range(count))
            reader.on_bytes = advancer(bar, "bytes searched for later jobs", sum(chain.bytes_from(base) for chain, base in starts))
            later = asyncio.run(write_later_jobs(reader, at_ms, folder / LATER_JOBS_NAME))
        extras = [folder / LATER_JOBS_NAME] if later is not None and later.counts else []
        report = RestoreReport(reader, at_ms, later, data_dir(targets[0]) / LATER_JOBS_NAME, running_at_ms)
        if count == targets[0].cluster.group_count and not (wants_blobs and asyncio.run(reader.blob_names())):
            return RestoreSource(asyncio.run(reader.rebuild([META_GROUP], at_ms, folder)), extras, replay, report, (), reader.missing_blobs)
        # A replicated blob may belong in another group than its job.
        groups = [*range(count), META_GROUP] if wants_blobs and replicates_blobs(targets[0]) else groups_needed(count, targets)
        reader.on_bytes = advancer(bar, "bytes replayed", reader.bytes_to_replay(groups, at_ms))
        manifest = asyncio.run(reader.rebuild(groups, at_ms, folder))
        blobs = asyncio.run(_fetch_blobs(reader, folder / BLOBS_NAME, bar)) if wants_blobs and reader.blob_refs else []
        return RestoreSource(manifest, extras, None, report, blobs, reader.missing_blobs)


@contextmanager
def suggesting_without_blobs() -> Iterator[None]:
    from wheelsched.services.backup import BackupUnusable

    try:
        yield
    except BackupUnusable as error:
        raise BackupUnusable(f"{error}; --skip-missing-blobs restores everything else, and --without-blobs leaves out all blobs") from error


async def _fetch_blobs(reader: TimelineReader, folder: Path, bar: Progress | None) -> list[str]:
    """Download the blobs that the replayed groups use and do not hold themselves, and return their names."""
    from wheelsched.store.object_store import ObjectStore

    with suggesting_without_blobs():
        names = await reader.check_blobs()
        advance, local = advancer(bar, "blobs", len(names)), ObjectStore(folder.as_uri(), "TMPDIR")
        copied = []
        for name in names:
            if await reader.copy_blob(name, local):
                copied.append(name)
            advance(1)
    return copied
