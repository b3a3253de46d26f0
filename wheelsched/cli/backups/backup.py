"""`wheelsched backup`, `verify` and `restore`."""

from __future__ import annotations

import asyncio
import os
import shlex
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from wheelsched.cli.backups.backup_request import BackupThread, backups_to
from wheelsched.cli.backups.continuous_backups import (
    RestoreSource,
    is_continuous,
    open_store,
    rebuild,
    suggesting_without_blobs,
    verify_timelines,
)
from wheelsched.cli.shared.errors import FAILURE, OK, USAGE, CommandFailed, require_rocksdict
from wheelsched.cli.shared.node_client import NodeConnection, choose_url
from wheelsched.cli.shared.options import CommandContext, Timestamp, json_option, url_options
from wheelsched.cli.shared.output import Output, advancer, format_size
from wheelsched.client.node_socket import is_listening
from wheelsched.core.data_dirs import DATABASE_FOLDER
from wheelsched.core.errors import Unavailable
from wheelsched.core.instants import parse_instant
from wheelsched.core.recorded_settings import delete_recorded_settings
from wheelsched.core.settings import Settings
from wheelsched.core.urls import check_store_url
from wheelsched.runtime.config import check_settings, load_settings
from wheelsched.runtime.per_process_settings import has_shared_blobs

if TYPE_CHECKING:
    from rich.progress import Progress

    from wheelsched.services.backup import BackupManifest

_POLL_S: Final = 0.2
_RELEASE: Final = "wheelsched cluster release"


@click.command()
@click.argument("path")
@click.option(
    "--data-dir",
    "data_dirs",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    multiple=True,
    help="Read this data directory of a stopped node, or ask the node that a worker runs there. May be repeated.",
)
@url_options
def backup(session: CommandContext, path: str, data_dirs: tuple[Path, ...]) -> int:
    """Back up a running node or cluster, or the data of stopped nodes.

    PATH is a directory on the node that receives the request, or a bucket URL. With --data-dir, it is a directory on this machine.

    \b
    Example:
      wheelsched backup /var/backups/wheelsched/2026-11-05
      wheelsched backup /mnt/nfs/nightly --url http://10.0.0.1:8080 --json
      wheelsched backup s3://my-bucket/backups/2026-11-05
      wheelsched backup /var/backups/wheelsched/survivor --data-dir /var/lib/wheelsched/data
    """
    if len(data_dirs) == 1 and is_listening(str(data_dirs[0].absolute())):
        session = CommandContext(NodeConnection(choose_url(None, data_dirs[0])), session.output)
    elif data_dirs:
        return _back_up_stopped(session.output, data_dirs, path)
    # Resolve a relative path against the user's working directory, because the node's may differ.
    path = path if "://" in path else str(Path(path).absolute())
    taking = BackupThread(session.remote, path)
    taking.start()
    with session.output.progress() as bar:
        task = None if bar is None else bar.add_task("groups", total=None)
        while not taking.wait(_POLL_S):
            if bar is not None and task is not None and (found := backups_to(session.remote, path)):
                now = found[0]
                description = f"groups, {now['rows']:,} rows, {format_size(now['bytes'])}"
                bar.update(task, total=now["groups"], completed=now["groups_done"], description=description)
    done = taking.result()
    session.output.result(
        done, f"{done['path']}: backup {done['id']}, {done['rows']:,} rows of {done['groups']} groups, {format_size(done['bytes'])}"
    )
    session.output.say(f"check it with `wheelsched verify {done['path']}`")
    return OK


def _back_up_stopped(output: Output, data_dirs: Sequence[Path], path: str) -> int:
    from wheelsched.runtime.logs import setup_logs
    from wheelsched.services.backup import BackupUnusable
    from wheelsched.services.backup.from_data_dirs import back_up_data_dirs
    from wheelsched.store.errors import StoreError

    require_rocksdict()
    if "://" in path:
        raise CommandFailed(
            "--data-dir cannot write to a bucket; give a directory, and upload it afterwards", exit_code=USAGE, code="usage"
        )
    setup_logs(level="warning", format="text")
    try:
        manifest = asyncio.run(back_up_data_dirs(data_dirs, Path(path)))
    except (BackupUnusable, StoreError) as error:
        raise CommandFailed(str(error)) from error
    except OSError as error:
        raise CommandFailed(f"cannot write the backup: {error}; both {path} and the data directories need free space") from error
    if output.as_json:
        output.document({"path": path} | _summary(manifest))
    output.say(
        f"{path}: backup {manifest.id}, {manifest.row_count:,} rows of {len(manifest.groups)} groups, {format_size(manifest.byte_count)}"
    )
    output.say(f"it lacks any write that had not reached these nodes; check it with `wheelsched verify {path}`")
    return OK


def _temporary_folder() -> Path:
    """Return a new directory in TMPDIR that lasts until the command ends."""
    return Path(click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="wheelsched-backup-")))


def _folder_of(output: Output, path: str) -> Path:
    """Return the local directory of a one-off backup. One in a bucket is downloaded first."""
    from wheelsched.services.backup.object_store import fetch, is_url

    if not is_url(path):
        return Path(path)
    folder = _temporary_folder()
    try:
        with output.progress() as bar:
            asyncio.run(fetch(open_store(path), folder, partial(advancer, bar, "bytes downloaded")))
    except (Unavailable, OSError) as error:
        raise CommandFailed(f"cannot copy the backup to {folder.parent} (TMPDIR): {error.__cause__ or error}") from error
    return folder


def _naming_source(message: str, folder: Path, path: str) -> str:
    """Return a message about the backup in `folder`, with the URL that it was downloaded from in place of that directory."""
    return message.replace(str(folder), path.rstrip("/")) if "://" in path else message


_timeline_option = click.option("--timeline", metavar="ID", help="Use this timeline of a continuous backup; see `wheelsched backups list`.")


@click.command()
@click.argument("path", type=click.Path(file_okay=False))
@_timeline_option
@click.option("--blobs-url", metavar="URL", help="Look for blobs here, and not in the blobs.url that the backup has recorded.")
@json_option
def verify(output: Output, path: str, timeline: str | None, blobs_url: str | None) -> int:
    """Verify a backup's checksums, counts, rows and blobs.

    PATH is a one-off backup, or the backups.url of a continuous one. Exits with 1 if the backup is damaged or incomplete.

    \b
    Example:
      wheelsched verify /var/backups/wheelsched/2026-11-05
    """
    from wheelsched.runtime.logs import setup_logs
    from wheelsched.services.backup import BackupUnusable
    from wheelsched.services.backup import verify as verify_backup
    from wheelsched.services.backup.format import read_manifest

    try:
        if blobs_url is not None:
            check_store_url(blobs_url)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--blobs-url") from None
    setup_logs(level="warning", format="text")
    if timeline is not None or is_continuous(path):
        return verify_timelines(output, path, timeline, blobs_url or "")
    folder = _folder_of(output, path)
    faults: list[str] = []
    manifest: BackupManifest | None = None
    with output.progress() as bar:
        try:
            advance = advancer(bar, "groups", len(read_manifest(folder).groups))
            manifest, faults = verify_backup(folder, on_group=lambda _: advance(1), blobs_url=blobs_url or "")
        except BackupUnusable as error:
            faults = [str(error)]
        except Unavailable as error:
            raise CommandFailed(f"cannot look for the backup's blobs in blobs.url: {error.__cause__ or error}") from error
    faults = [_naming_source(fault, folder, path) for fault in faults]
    output.result({"ok": not faults, "faults": faults} | ({} if manifest is None else _summary(manifest)))
    if manifest is not None:
        output.say(
            f"backup {manifest.id} of cluster {manifest.cluster}, {manifest.began_at} to {manifest.ended_at}: "
            f"{manifest.row_count:,} rows of {len(manifest.groups)} groups, {format_size(manifest.byte_count)}"
        )
    for fault in faults:
        output.say(fault, mark=click.style("problem: ", fg="red"))
    output.say("the backup is damaged; do not rely on it" if faults else "the backup is intact")
    return FAILURE if faults else OK


@click.command()
@click.argument("path", type=click.Path(file_okay=False))
@click.option("-c", "--config", "file", type=click.Path(path_type=Path, dir_okay=False), help="The new cluster's configuration.")
@click.option("--data-dir", type=click.Path(file_okay=False), help="Instead of --config, the directory for a worker's own node.")
@click.option("--node", "node_id", metavar="ID", help="Restore only this node. By default, all of cluster.nodes are restored.")
@click.option(
    "--hold/--no-hold", default=True, help="Run no jobs until `wheelsched cluster release`, which is the default. All nodes must agree."
)
@click.option("--at", type=Timestamp(), help="Restore a continuous backup to this time. By default, the latest that all groups cover.")
@click.option("--latest-per-group", is_flag=True, help="Restore each group as far as its backup goes, which mixes different moments.")
@_timeline_option
@click.option("--without-blobs", is_flag=True, help="Leave out the blobs that the backup has as files.")
@click.option("--skip-missing-blobs", is_flag=True, help="Leave out only the blobs that are missing or damaged, and list them.")
@click.option("--without-later-jobs", is_flag=True, help="Save time by not listing the jobs that ran or were created afterwards.")
@json_option
def restore(
    output: Output,
    path: str,
    file: Path | None,
    data_dir: str | None,
    node_id: str | None,
    hold: bool,
    at: str | None,
    timeline: str | None,
    without_blobs: bool,
    latest_per_group: bool,
    without_later_jobs: bool,
    skip_missing_blobs: bool,
) -> int:
    """Restore the backup at PATH into a new cluster of any size.

    The data directories must be empty. Run this on each node's machine with the same configuration file, then start all nodes.
    No job runs until `wheelsched cluster release`, so that you can first cancel those that must not run again.

    \b
    Example:
      wheelsched restore /var/backups/wheelsched/2026-11-05 -c conf/cluster.yaml --node n1
      wheelsched restore s3://my-bucket/wheelsched/backups --at 2026-11-05T09:00:00Z -c conf/cluster.yaml --node n1
      wheelsched restore /var/backups/wheelsched/2026-11-05 --data-dir /data/jobs
    """
    require_rocksdict()
    if at is not None and latest_per_group:
        raise click.UsageError("give either --at or --latest-per-group")
    if file is not None and data_dir is None:
        settings, release = check_settings(file) if node_id is None else load_settings(file, overrides={"node.id": node_id}), _RELEASE
    elif data_dir and file is None and node_id is None:
        from wheelsched.cli.processes.own_node import load_own_settings

        data_dir = str(Path(data_dir).expanduser().absolute())
        settings = load_own_settings(data_dir, more_defaults={}, more_fixed={})
        release = f"{_RELEASE} --data-dir {shlex.quote(data_dir)}"
        if not os.path.exists(os.path.join(data_dir, DATABASE_FOLDER)):  # The restored database may get the inode of a deleted one.
            delete_recorded_settings(Path(data_dir))
    else:
        raise click.UsageError("give either --config, or --data-dir without --node for a worker's own node")
    nodes = _nodes(settings, node_id)
    if settings.store.kind != "rocksdb":
        raise CommandFailed("cannot restore with store.kind memory; set it to rocksdb", exit_code=USAGE)
    if at is None and timeline is None and not is_continuous(path):
        folder = _folder_of(output, path)
        check = partial(_check_one_off, folder, settings, without_blobs=without_blobs, skip_missing_blobs=skip_missing_blobs)
        return _restore(output, folder, settings, nodes, hold=hold, release=release, prepare=check, source=path)
    folder, at_ms = _temporary_folder(), None if at is None else parse_instant(at)
    prepare = partial(
        rebuild,
        path,
        folder,
        only=timeline,
        at_ms=at_ms,
        latest_per_group=latest_per_group,
        without_blobs=without_blobs,
        skip_missing_blobs=skip_missing_blobs,
        without_later_jobs=without_later_jobs,
    )
    return _restore(output, folder, settings, nodes, hold=hold, release=release, prepare=prepare)


def _nodes(settings: Settings, node_id: str | None) -> list[str]:
    nodes = [node.id for node in settings.cluster.nodes]
    if not nodes:
        return [settings.node.id]
    if node_id is not None:
        return [node_id]
    if len(nodes) > 1 and "{id}" not in settings.node.data_dir:
        raise CommandFailed(
            f"all {len(nodes)} nodes would share node.data_dir {settings.node.data_dir}; choose one with --node, or add {{id}} to it",
            exit_code=USAGE,
            code="usage",
        )
    return nodes


def _check_one_off(
    folder: Path, settings: Settings, targets: Sequence[Settings], bar: Progress | None, *, without_blobs: bool, skip_missing_blobs: bool
) -> RestoreSource:
    """Verify a one-off backup, and choose its blobs. Those that were never in it must be in the new cluster's `blobs.url`."""
    from wheelsched.services.backup import BackupUnusable
    from wheelsched.services.backup.blob_copies import check_blobs, describe_absent
    from wheelsched.services.backup.blob_index import BlobIndex
    from wheelsched.services.backup.continuous.timelines import summarize
    from wheelsched.services.backup.restore_data_dirs import check_backup
    from wheelsched.services.backup.verify import BLOBS_REMEDY

    index, advance = BlobIndex(), advancer(bar, "groups checked", settings.cluster.group_count + 1)
    manifest = check_backup(folder, settings, on_group=lambda _: advance(1), index=index)
    if without_blobs:
        return RestoreSource(manifest)
    blobs = check_blobs(folder, manifest, index)
    faults, absent = list(blobs.faults.values()), set() if has_shared_blobs(targets[0]) else blobs.outside
    if absent:
        remedy = f"set blobs.url to {manifest.blobs_url} or to a copy of it" if manifest.blobs_url else f"{BLOBS_REMEDY}, or set blobs.url"
        faults.insert(0, f"{describe_absent(absent, 'the backup')}; {remedy}")
    if faults and not skip_missing_blobs:
        with suggesting_without_blobs():
            raise BackupUnusable(summarize(faults))
    return RestoreSource(manifest, blobs=blobs.names, missing_blobs={*blobs.faults, *absent})


def _restore(
    output: Output,
    path: Path,
    settings: Settings,
    nodes: Sequence[str],
    *,
    hold: bool,
    release: str,
    prepare: Callable[[Sequence[Settings], Progress | None], RestoreSource],
    source: str = "",
) -> int:
    """Restore the group files in `path`, which came from `source`. `prepare` checks them or, for a continuous backup, writes them.

    `release` is the command that ends the hold.
    """
    from wheelsched.services.backup import BackupUnusable, check_target_groups
    from wheelsched.services.backup.restore_data_dirs import check_targets, former_standby_nodes
    from wheelsched.services.backup.restore_data_dirs import restore as restore_backup
    from wheelsched.store.errors import StoreError

    try:
        with output.progress() as bar:
            manifest, extras, replay, report, blobs, missing_blobs = prepare(check_targets(settings, nodes), bar)
            check_target_groups(manifest, settings.cluster.group_count)
            # The total is an upper bound, because a node may not hold all groups.
            on_rows = advancer(None if replay else bar, "rows written", manifest.row_count * len(nodes))
            made = restore_backup(path, manifest, settings, nodes, hold=hold, on_rows=on_rows, extras=extras, blobs=blobs, replay=replay)
    except (BackupUnusable, StoreError) as error:
        raise CommandFailed(_naming_source(str(error), path, source)) from error
    except Unavailable as error:
        raise CommandFailed(f"cannot copy the blobs to blobs.url: {error.__cause__ or error}") from error
    except OSError as error:
        raise CommandFailed(f"cannot write to the data directory or to TMPDIR: {error}; nothing was restored there") from error
    # A replay does not count its rows.
    if output.as_json:
        rows = [
            {"node": one.node, "data_dir": str(one.data_dir), "groups": one.groups, "rows": None if report else one.rows} for one in made
        ]
        replayed = {} if report is None else {"rows": None, "bytes": None} | report.fields()
        output.document({"nodes": rows, "held": hold, "missing_blobs": sorted(missing_blobs)} | _summary(manifest) | replayed)
    if report is not None:
        first, last = manifest.began_at, manifest.ended_at
        output.say(f"restored to {first}" + ("" if first == last else f", and some groups further, up to {last}"), *report.lines())
    if missing_blobs:
        output.say("warning: these blobs are missing or damaged, so the jobs that need them will fail:")
        output.say(*(f"  {ref}" for ref in sorted(missing_blobs)))
    for each in made:
        output.say(f"{each.node}: {'' if report else f'{each.rows:,} rows of '}{each.groups} groups in {each.data_dir}")
    if settings.cluster.nodes:
        names = ", ".join(node.id for node in settings.cluster.nodes)
        output.say(f"start {names}; the cluster forms once all of them are running, each restored from this backup")
        if standby := former_standby_nodes(path, manifest, settings):
            output.say(
                f"warning: {', '.join(standby)} will vote, so groups may span both regions; to keep standby nodes, restore with one "
                "region in cluster.nodes, and add the other with `wheelsched cluster add --standby`"
            )
    if report is None:
        output.say("a one-off backup cannot tell what happened after it: finished jobs run again, and revoked tokens must be revoked again")
    if hold:
        output.say(f"no jobs will run until `{release}`")
    return OK


def _summary(manifest: BackupManifest) -> dict[str, Any]:
    return {
        "id": manifest.id,
        "cluster": manifest.cluster,
        "began_at": manifest.began_at,
        "ended_at": manifest.ended_at,
        "groups": manifest.group_count,
        "rows": manifest.row_count,
        "bytes": manifest.byte_count,
        "release": manifest.release,
    }
