"""`wheelsched cluster compact`: remove deleted data from every node's disk."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import click

from wheelsched.cli.shared.errors import FAILURE, OK, CommandFailed
from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.shared.output import format_size
from wheelsched.core.errors import WheelschedError

_LIST_PATH: Final = "/v1/cluster/compactions"
_POLL_S: Final = 0.5
# The command gives up when the compaction has been missing from the listing for this long.
_MISSING_S_MAX: Final = 30.0

Compaction = dict[str, Any]


@click.command()
@remote_options
def compact(session: CommandContext) -> int:
    """Remove deleted data from every node's disk.

    Each node in turn drops its old log and rewrites its database, while jobs keep running. Exits with 1 if any node may have kept deleted
    data, and says why. The compaction continues if you interrupt the command.

    \b
    Example:
      wheelsched cluster compact
    """
    earlier = session.remote.get(_LIST_PATH)["compactions"]
    for running in [each for each in earlier if each["state"] != "done"]:
        session.output.say("waiting for an earlier compaction, which may not cover the latest deletions")
        for _ in _follow(session, running):
            pass
    found, said = session.remote.post("/v1/cluster:compact"), set[str]()
    for found in _follow(session, found):  # noqa: B020
        for line in _progress_lines(found):
            if line not in said:
                said.add(line)
                session.output.say(line)
    if found["state"] != "done":
        raise CommandFailed("the node that ran the compaction has stopped or does not respond; run the command again")
    session.output.result(found, _summary(found))
    return OK if found["complete"] else FAILURE


def _follow(session: CommandContext, found: Compaction) -> Iterator[Compaction]:
    """Yield a compaction's state until it is done, or until no node knows it any more."""
    seen_s = time.monotonic()
    while found["state"] != "done" and time.monotonic() - seen_s < _MISSING_S_MAX:
        time.sleep(_POLL_S)
        listed = []
        with suppress(CommandFailed, WheelschedError):  # the polled node may be restarting
            listed = session.remote.get(_LIST_PATH)["compactions"]
        if same := [each for each in listed if each["id"] == found["id"]]:
            found, seen_s = same[0], time.monotonic()
            yield found


def _progress_lines(found: Compaction) -> Iterator[str]:
    yield from (f"waiting until tenant {tenant} has been deleted" for tenant in found["waiting_for"])
    yield from (f"warning: {reason['detail']} [{reason['code']}]" for reason in found["kept"])
    for node in found["nodes"]:
        if node["state"] != "waiting":
            yield f"{node['node']}: compacting"
        if node["state"] == "done":
            yield f"{node['node']}: freed {format_size(node['freed_bytes'])}, now uses {format_size(node['disk_bytes'])}"
        yield from (f"{node['node']} kept data: {reason['detail']} [{reason['code']}]" for reason in node["kept"])


def _summary(found: Compaction) -> str:
    freed = format_size(sum(node["freed_bytes"] or 0 for node in found["nodes"]))
    if found["complete"]:
        return f"done: freed {freed}, and no node kept deleted data"
    return f"incomplete: freed {freed}, but deleted data may remain; fix the causes above, then run the command again"
