"""Builds the body of the `/status` response."""

from __future__ import annotations

import time
from typing import Any

from wheelsched import __version__
from wheelsched.cluster.membership.member_table import group_name
from wheelsched.cluster.transport.stats import PeerStatistics
from wheelsched.core.instants import format_instant
from wheelsched.model.rows import GroupState
from wheelsched.node.node import Node


def node_status(node: Node) -> dict[str, Any]:
    dispatch = node.dispatcher.statistics()
    store = node.store.statistics()
    readiness = node.readiness()
    return {
        "version": __version__,
        "node": node.settings.node.id,
        "cluster": node.settings.cluster.name,
        "groups": node.group_count,
        "ready": readiness.ready,
        "reasons": list(readiness.reasons),
        "standby": node.roster.is_standby,
        "uptime_s": round(time.time() - node.started_at_s, 3),
        "clock": "virtual" if node.clock_is_virtual else "real",
        "loaded": node.dispatcher.is_loaded and not node.dispatcher.is_loading_any_queue(),
        "held": node.dispatcher.on_hold,
        "queues": len(node.dispatcher.queues),
        "time_zone_data": node.zones.version,
        "timers": {"count": dispatch.timers, "bytes": dispatch.timer_bytes},
        "ready_jobs": {"count": dispatch.ready, "bytes": dispatch.ready_bytes},
        "in_flight": dispatch.in_flight,
        "waiters": dispatch.waiters,
        "dispatch_lag_ms": node.dispatcher.firing.lag_ms(),
        "loop_lag_ms": round(node.lag.lag_ms, 3),
        "audit": {"sweeps": node.dispatcher.audit.sweep_count, "repairs": dispatch.audit_repairs},
        "log": {"turns": node.replicas.iteration_count, "entries": node.replicas.entry_count, "inbox": node.replicas.inbox_count},
        "store": {
            "writable": store.writable,
            "disk_free_bytes": store.disk_free_bytes,
            "disk_bytes": store.disk_bytes,
            "memory_bytes": store.memory_bytes,
            "syncs": store.sync_count,
            "checked_at": format_instant(node.checker.checked_at_ms) if node.checker.checked_at_ms else None,
            "damage": node.checker.damage or None,
        },
        "groups_without_leader": 0 if node.network is None else node.leaders.reach.missed_count,
        "led": list(node.dispatcher.led),
        "replicas": {group_name(group): _replica_status(replica.state) for group, replica in node.replicas.replicas.items()},
        "peers": [] if node.network is None else [_peer_status(peer) for peer in node.network.statistics()],
    }


def _replica_status(state: GroupState) -> dict[str, int]:
    """Render a replica's applied log index and its running checksum. Replicas at the same index must have the same checksum."""
    return {"applied": state.applied_index, "checksum": state.digest}


def _peer_status(peer: PeerStatistics) -> dict[str, Any]:
    """Render the statistics of one peer. Counters start at zero when this process starts.

    `dropped_messages` counts messages dropped because there was no connection or the send queue was full. `settings_differ` has a
    sentence for each setting that should be equal on all nodes but differs from this peer's.
    """
    return {
        "node": peer.name,
        "connected": peer.connected,
        "accepted": peer.accepted,
        "tls": peer.uses_tls,
        "connects": peer.connects,
        "sent_messages": peer.sent_messages,
        "sent_bytes": peer.sent_bytes,
        "received_messages": peer.received_messages,
        "received_bytes": peer.received_bytes,
        "dropped_messages": peer.dropped_messages,
        "queued_bytes": peer.queued_bytes,
        "round_trip_ms": peer.round_trip_ms,
        "clock_offset_ms": peer.clock_offset_ms,
        "last_refusal": peer.last_refusal,
        "settings_differ": list(peer.settings_differ),
    }
