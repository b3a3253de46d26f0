"""`wheelsched backups`, and what `verify` and `restore` do for a continuous backup."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from wheelsched.cli.errors import FAILURE, OK, USAGE, CommandFailed
from wheelsched.cli.options import CommandContext, json_option, remote_options
from wheelsched.cli.output import Output, advancer
from wheelsched.core.errors import Unavailable
from wheelsched.core.instants import format_instant
from wheelsched.core.progress import describe_remaining, percent_done
from wheelsched.core.settings import Settings
from wheelsched.core.urls import check_store_url
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.per_process_settings import has_local_blobs

if TYPE_CHECKING:
    from rich.progress import Progress

    from wheelsched.model.rows import GroupState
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

    Exits with 1 if it is off or behind.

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
    if info["error"]:
        output.say(info["error"], mark=click.style("problem: ", fg="red"))
    return FAILURE if info["state"] in ("off", "behind") else OK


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
        if timeline.faults:
            output.say(f"timeline {timeline.id} cannot be restored: {summarize(timeline.faults)}", mark=click.style("problem: ", fg="red"))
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

    with reporting_errors(path):
        return ("://" in path or Path(path).is_dir()) and asyncio.run(look(open_store(path)))


def verify_timelines(output: Output, path: str, only: str | None) -> int:
    from wheelsched.services.backup.continuous.rebuild import TimelineReader
    from wheelsched.services.backup.continuous.timelines import read_timelines
    from wheelsched.store.errors import StoreError

    objects = open_store(path)
    faults: list[str] = []
    with reporting_errors(path), output.progress() as bar:
        timelines = asyncio.run(read_timelines(objects, only))
        for timeline in timelines:
            reader = TimelineReader(objects, timeline)
            reader.on_bytes = advancer(bar, f"bytes of timeline {timeline.id}", reader.bytes_to_verify())
            try:
                faults += asyncio.run(reader.verify())
            except (OSError, StoreError) as error:
                raise CommandFailed(f"cannot replay the backup in TMPDIR: {error}") from error
    output.result({"ok": not faults, "faults": faults, "timelines": [_summary(timeline) for timeline in timelines]})
    for fault in faults:
        output.say(fault, mark=click.style("problem: ", fg="red"))
    if not faults:
        output.say(*(timeline.describe() for timeline in timelines))
    output.say("the backup is damaged; a restore that needs these files will fail" if faults else "the backup is intact")
    return FAILURE if faults else OK


class RestoreSource(NamedTuple):
    """The arguments with which `restore_data_dirs.restore` restores a backup."""

    manifest: BackupManifest
    blobs: Path | None = None
    replay: ReplayGroups | None = None


def rebuild(
    path: str, folder: Path, targets: Sequence[Settings], bar: Progress | None, *, only: str | None, at_ms: int | None, without_blobs: bool
) -> RestoreSource:
    """Prepare the restore of a continuous backup for the processes `targets`, using `folder` for temporary files.

    The data groups are normally replayed straight into the data directories. They go through files in `folder` only if they must be
    split, or if they determine which blobs to restore.
    """
    from wheelsched.services.backup.continuous.rebuild import TimelineReader
    from wheelsched.services.backup.continuous.timelines import choose_timeline, read_timelines
    from wheelsched.services.backup.restore_data_dirs import groups_needed

    def replay(store: Store, groups: Sequence[int]) -> Iterator[tuple[int, GroupState]]:
        reader.on_bytes = advancer(bar, "bytes replayed", reader.bytes_to_replay(groups, at_ms))
        for group in groups:
            with _reporting_outage(path):
                state = asyncio.run(reader.replay_into(store, group, at_ms))
                if wants_blobs and reader.blob_refs:
                    with _suggesting_without_blobs():
                        asyncio.run(reader.check_blobs())  # names them, because the backup has none
            yield group, state

    objects = open_store(path)
    with reporting_errors(path):
        timeline = choose_timeline(asyncio.run(read_timelines(objects, only)), at_ms)
        if (count := timeline.about.group_count) > targets[0].cluster.group_count:
            raise CommandFailed(f"the backup has {count} groups, which cannot be merged; set cluster.group_count: {count} or more")
        reader, wants_blobs = TimelineReader(objects, timeline), timeline.about.has_blobs and not without_blobs
        if count == targets[0].cluster.group_count and not (wants_blobs and asyncio.run(reader.blob_names())):
            return RestoreSource(asyncio.run(reader.rebuild([META_GROUP], at_ms, folder)), replay=replay)
        groups = groups_needed(count, targets)
        reader.on_bytes = advancer(bar, "bytes replayed", reader.bytes_to_replay(groups, at_ms))
        manifest = asyncio.run(reader.rebuild(groups, at_ms, folder))
        if not wants_blobs or not reader.blob_refs:
            return RestoreSource(manifest)
        return RestoreSource(manifest, asyncio.run(_fetch_blobs(reader, folder / "blobs", targets[0], bar)))


@contextmanager
def _suggesting_without_blobs() -> Iterator[None]:
    from wheelsched.services.backup import BackupUnusable

    try:
        yield
    except BackupUnusable as error:
        raise BackupUnusable(f"{error}; --without-blobs restores everything but the blobs") from error


async def _fetch_blobs(reader: TimelineReader, folder: Path, settings: Settings, bar: Progress | None) -> Path | None:
    from wheelsched.store.object_store import ObjectStore

    if settings.cluster.nodes and not settings.blobs.url:
        raise CommandFailed("the backup has blobs, which a cluster keeps in blobs.url; set that, or use --without-blobs", exit_code=USAGE)
    with _suggesting_without_blobs():
        names = await reader.check_blobs()
        advance, local = advancer(bar, "blobs", len(names)), ObjectStore(folder.as_uri(), "TMPDIR")
        for name in names:
            await reader.copy_blob(name, local)
            advance(1)
    if has_local_blobs(settings):
        return folder
    shared = ObjectStore(settings.blobs.url, "blobs.url")
    for name in names:
        with (folder / name).open("rb") as file:
            await shared.put(name, file)
    return None
