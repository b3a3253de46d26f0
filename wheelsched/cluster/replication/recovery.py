"""Loads a replica from disk at start-up: finishes an interrupted snapshot installation, then builds the Raft core."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import structlog

from wheelsched.cluster.replication.file_snapshots import files_marker, files_to_ingest
from wheelsched.cluster.replication.replica import Replica, StaggeredElectionTimeouts, decode_removal
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.replication.snapshots import SnapshotInstaller, decode_description, staged_range
from wheelsched.core.clock import Rng
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.raft import Configuration, HardState, PersistedRaftState, Raft, decode_configuration
from wheelsched.store import Store
from wheelsched.store.raftlog import Puts, RaftLog, Ranges

log = structlog.get_logger()


def load_replica(
    store: Store,
    raft_log: RaftLog,
    group: int,
    node_id: int,
    settings: RaftReplicaSettings,
    rng: Rng,
    first_configuration: Callable[[int], Configuration],
) -> Replica:
    """Return this node's replica of a group, as stored on disk."""
    finish_installing(store, raft_log, group)
    row, left = raft_log.configuration(group), raft_log.left(group)
    configuration = first_configuration(group) if row is None else decode_configuration(row)
    state = raft_log.group_state(group)
    raft, timeouts = make_raft(raft_log, group, node_id, settings, rng, configuration, state)
    replica = Replica(group, state, raft, timeouts)
    replica.left = None if left is None else decode_removal(left)
    return replica


def make_raft(
    raft_log: RaftLog, group: int, node_id: int, settings: RaftReplicaSettings, rng: Rng, configuration: Configuration, state: GroupState
) -> tuple[Raft, StaggeredElectionTimeouts]:
    """Build a group's Raft core from its stored log, and return it with its source of election timeouts."""
    hard = raft_log.hard_state(group)
    first, last = raft_log.first_index(group), raft_log.last_index(group)
    # Load at least one entry, if there is one, because the core learns from it where the log ends.
    from_index = min(state.applied_index + 1, last)
    has_entries = from_index >= first
    restored = PersistedRaftState(
        configuration=configuration,
        snapshot_index=first - 1,
        snapshot_term=raft_log.term(group, first - 1),
        entries=raft_log.read(group, from_index, last) if has_entries else (),
        older_terms=raft_log.term_runs(group, first, from_index - 1) if has_entries else (),
        term=hard.term,
        vote=hard.vote,
        commit=hard.commit,
        applied=state.applied_index,
    )
    timeouts = StaggeredElectionTimeouts(node_id, group, rng)
    # A sole voter has promised nothing to another leader, so it needs no grace period after a restart.
    alone = configuration.voters == (node_id,) and not configuration.is_joint
    # Every node reads settings from its own replica of the meta group. Nothing waits for a follower of another group to apply an entry.
    config = replace(
        settings.raft, group=group, restart_grace=settings.raft.restart_grace and not alone, announce_commits=group == META_GROUP
    )
    raft = Raft(node_id, config, restored, timeouts, reader=partial(raft_log.read, group))
    timeouts.raft = raft
    return raft, timeouts


def finish_installing(store: Store, raft_log: RaftLog, group: int) -> None:
    """Clean up after a crash during a snapshot transfer.

    If the whole snapshot had arrived, finish installing it. Otherwise delete the rows that had arrived, but keep any files.
    """
    row = raft_log.installing(group)
    if row is None:
        leftovers = staged_range(group)
        if store.scan(*leftovers, 1):
            store.write({}, [leftovers])
        return
    marker = files_marker(row)
    message, state = decode_description(row if marker is None else marker.header)
    log.warning("snapshot_installed_again", group=group, index=message.index)
    if marker is None:
        copying = SnapshotInstaller(store, group)
        while not copying.step():
            pass
    else:
        for file in files_to_ingest(store, marker):
            store.files.ingest_blocking(*file)
        store.files.discard(group)
    hard = raft_log.hard_state(group)
    puts: Puts = {}
    ranges: Ranges = [staged_range(group)]
    raft_log.install(puts, ranges, group, state, HardState(hard.term, hard.vote, message.index), message.conf.encode())
    store.write(puts, ranges)
