"""Converts a format 0 data directory by building a new database beside the old one.

    converting/db   the new database, while it is written
    db.format-0     the old database, kept after the swap so that the operator can go back

The old rows are only read. A conversion that fails or is killed starts again from the beginning, and two renames finish it. All of this
blocks, so it runs before the node starts.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from typing import Final, NoReturn

import structlog

from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.core.platforms import sync_directory
from wheelsched.core.settings import StoreSettings
from wheelsched.format0.log_replay import apply_tail
from wheelsched.format0.replica_selection import Position, add_positions
from wheelsched.format0.rows import convert_group
from wheelsched.model.keys import META_GROUP, RAFT_META
from wheelsched.model.rows import GroupState
from wheelsched.raft import Configuration, HardState, decode_configuration
from wheelsched.store import DataDirectoryUnusable, Store, StoreCorrupt, StoreError
from wheelsched.store.data_directory import DB_NAME, DataDirectory
from wheelsched.store.format import add_directory_format
from wheelsched.store.raftlog import Puts, RaftLog, add_first_rows, stored_groups
from wheelsched.store.rocks import RocksStore

log = structlog.get_logger()

ASIDE_NAME: Final = "converting"
KEPT_NAME: Final = "db.format-0"
# The format 0 release opens any directory marked 1, so a converted directory must have a higher number.
_DIRECTORY_FORMAT: Final = 2
# Rows of raft_meta that are written again: applied state, log start, hard state, and a snapshot that was being installed.
_REWRITTEN: Final = (b"A", b"T", b"H", b"P")
_META_ROWS_MAX: Final = 10_000


def has_format_0(store: Store) -> bool:
    return any(state.format == 0 for state in stored_groups(store).values())


def convert_directory(old: RocksStore, path: Path, settings: StoreSettings) -> None:
    """Convert the data directory at `path` from format 0, the oldest storage format. Raise a `StoreError` if that is not possible.

    `old` is the store that has the directory open, and this function closes it.
    """
    started_s = time.monotonic()
    try:
        _check_possible(old, path)
        log.info("conversion_started", data_dir=str(path), format=0)
        _build(old, path, settings)
    finally:
        old.close()
    directory = DataDirectory(path)
    try:
        directory.db_path.rename(path / KEPT_NAME)
        sync_directory(path)
    finally:
        directory.release()
    finish_conversion(path)
    log.info(
        "conversion_finished",
        seconds=round(time.monotonic() - started_s, 1),
        advice=f"delete {path / KEPT_NAME} once you no longer need to go back",
    )


def finish_conversion(path: Path) -> None:
    """Complete a conversion from format 0 by renaming the new database into place. Do nothing unless that is the only step left.

    A conversion ends with two renames: the old database is moved away, and the new one takes its place. This also recovers from a crash
    between the two.
    """
    built = path / ASIDE_NAME / DB_NAME
    if not (built.is_dir() and (path / KEPT_NAME).is_dir()) or (path / DB_NAME).exists():
        return
    directory = DataDirectory(path)
    try:
        built.rename(directory.db_path)
        sync_directory(path)
        shutil.rmtree(path / ASIDE_NAME)
    finally:
        directory.release()


def _check_possible(old: Store, path: Path) -> None:
    if (path / KEPT_NAME).exists():
        raise DataDirectoryUnusable(f"{path} has format 0, but {path / KEPT_NAME} is left from an earlier conversion; move or delete it")
    shutil.rmtree(path / ASIDE_NAME, ignore_errors=True)
    old.check_disk()
    disk = old.statistics()
    if disk.disk_free_bytes < disk.disk_bytes:
        raise DataDirectoryUnusable(
            f"{path} has format 0, and converting it needs {disk.disk_bytes:,} bytes of free disk space, but only "
            f"{disk.disk_free_bytes:,} are free; free some space and start the node again"
        )


def _build(old: RocksStore, path: Path, settings: StoreSettings) -> None:
    try:
        new = RocksStore(path / ASIDE_NAME, settings, identity=old.identity, fatal=_fail)
        try:
            convert_store(old, new)
        finally:
            new.close()
        sync_directory(path / ASIDE_NAME / DB_NAME)
    except Exception as error:  # a decoder or the state machine can raise anything on a damaged row
        shutil.rmtree(path / ASIDE_NAME, ignore_errors=True)
        raise StoreCorrupt(f"{path} has format 0 and cannot be converted: {error}; its data has not been changed") from error


def convert_store(old: Store, new: Store) -> None:
    """Convert everything in the format 0 store `old` into the empty store `new`.

    Each group's remaining log entries are applied during the conversion, and its new Raft log starts after the last of them.
    """
    new.write({RAFT_META: {key: row for key, row in old.scan(RAFT_META, b"", b"", _META_ROWS_MAX) if key[:1] not in _REWRITTEN}})
    identity = LocalIdentityStore.load(old)
    assert identity is not None, "a store is only opened with its identity row"
    states = stored_groups(old)
    old_log = RaftLog(old, list(states))
    puts: Puts = {}
    positions: dict[int, Position] = {}
    for group, old_state in states.items():
        row = old_log.configuration(group)
        before = after = identity.first_configuration(group) if row is None else decode_configuration(row)
        if old_log.installing(group) is None:
            state = convert_group(old, new, group, old_state)
            after = apply_tail(old_log, new, group, state, before)
        else:
            # The rows are a partly installed snapshot, so drop them. The node that sent it has the complete data.
            state, after = GroupState(), Configuration()
        if after != before:
            old_log.add_configuration(puts, group, after.encode())
        hard = old_log.hard_state(group)
        add_first_rows(puts, group, state, HardState(hard.term, hard.vote, state.applied_index))
        if state.applied_index and after.is_voter(identity.raft_id):
            positions[group] = (state.applied_term, state.applied_index)
        if group != META_GROUP:
            log.info("group_converted", group=group)
    if not identity.is_blank:
        add_positions(puts, positions)
    add_directory_format(new, puts, _DIRECTORY_FORMAT)
    new.write(puts)


def _fail(message: str) -> NoReturn:
    raise StoreError(message)
