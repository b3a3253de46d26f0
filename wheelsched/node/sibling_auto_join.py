"""Adds a machine's new processes to the cluster, so that raising `cluster.processes` or adding a machine needs no command per process."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.model.cluster import MemberState
from wheelsched.node.node import Node

_RETRY_S: Final = 0.2

log = structlog.get_logger()


async def add_sibling_processes(node: Node) -> None:
    """Add this machine's other node processes to the cluster. This does nothing except in the machine's first process.

    A process that an operator has removed stays removed, unless this process has been added again since, as a whole machine is.
    """
    name, membership = node.settings.node.id, node.membership
    siblings = [entry for entry in node.settings.cluster.nodes if entry.id != name and split_process_name(entry.id)[0] == name]
    if node.settings.cluster.processes == 1 or membership is None:
        return
    table = membership.table
    while siblings:
        table.refresh()
        own = next((row for row in table.live() if row.name == name and not row.is_gone), None)
        if own is None or own.state != MemberState.ACTIVE:
            await asyncio.sleep(_RETRY_S)
            continue
        sibling = siblings[0]
        try:
            earlier = [row for row in table.members.values() if row.name == sibling.id]
            if all(row.state == MemberState.REMOVED and row.generation < own.generation for row in earlier):
                await membership.admin.add(sibling.id, sibling.http, sibling.peer, standby=own.standby)
                log.info("process_added", node=sibling.id)
        except (Unavailable, OutcomeUnknown):
            await asyncio.sleep(_RETRY_S)
            continue
        except WheelschedError as error:
            log.error("process_not_added", node=sibling.id, error=error.detail)
        del siblings[0]
