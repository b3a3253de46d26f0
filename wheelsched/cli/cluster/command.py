"""`wheelsched cluster …`: inspect a cluster and change its members."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from wheelsched import __version__
from wheelsched.cli.cluster.compaction import compact
from wheelsched.cli.cluster.copy_progress import MoveEstimate, describe_copy
from wheelsched.cli.cluster.rewind import rewind
from wheelsched.cli.cluster.stop_blockers import stop_blockers
from wheelsched.cli.queues import seconds
from wheelsched.cli.shared.errors import OK, UNREACHABLE, CommandFailed
from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.client.encoding import path_segment
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.node_process_layout import split_process_name
from wheelsched.model.formats import NEWEST_FORMAT

_POLL_S: Final = 1.0
_COPY_LINE_S: Final = 10.0
# How many failed polls to tolerate. The polled node may be restarting, or briefly have no leader.
_MISSED_MAX: Final = 30
_PROMOTE_TIMEOUT_S: Final = 60.0
_PROMOTE_RETRIES: Final = 4

Cluster = dict[str, Any]
_watch = click.option("--watch", is_flag=True, help="Show progress until the change is complete.")


@click.group()
def cluster() -> None:
    """Inspect a cluster, and add or remove nodes.

    \b
    Example:
      wheelsched cluster status
      wheelsched cluster add n4 --http 10.0.0.4:8080 --peer 10.0.0.4:7080 --watch
      wheelsched cluster drain n2 --watch
    """


cluster.add_command(compact)
cluster.add_command(rewind)


@cluster.command()
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
@click.option("--may-stop", metavar="NODE", help="Only check whether this node may stop now, and exit with 1 if not.")
@remote_options
def status(session: CommandContext, watch: bool, may_stop: str | None) -> int:
    """Show nodes, group leaders, lag, clock offsets and warnings.

    \b
    Example:
      wheelsched cluster status --watch
      wheelsched cluster status --may-stop n2
    """
    if may_stop is not None:
        if watch:
            raise click.UsageError("--may-stop cannot be combined with --watch")
        return _check_may_stop(session, may_stop)
    while True:
        _show(session, session.remote.get("/v1/cluster"))
        if not watch or not session.output.is_read:
            return OK
        time.sleep(_POLL_S)


def _check_may_stop(session: CommandContext, name: str) -> int:
    """Fail unless the cluster can do without a node, or without all the processes of the machine with that name."""
    found = session.remote.get("/v1/cluster")
    members = [node["id"] for node in found["nodes"]]
    stopping = [member for member in members if name in (member, split_process_name(member)[0])]
    if not stopping:
        raise click.UsageError(f"{name} is not a member; choose one of {', '.join(members)}")
    if blockers := stop_blockers(found, stopping):
        raise CommandFailed(f"do not stop {name} yet: {'; '.join(blockers)}")
    session.output.result({"node": name, "may_stop": True}, f"{name} may stop now")
    return OK


def _show(session: CommandContext, found: Cluster) -> None:
    if session.output.as_json:
        session.output.document(found)
        return
    places = [place for place in ("zone", "machine") if any(node.get(place) for node in found["nodes"])]
    era = f", era {found['era']}" if found.get("era") else ""
    session.output.table(
        ("NODE", *map(str.upper, places), "STATE", "UP", ">LEADS", ">HOLDS", ">CLOCK", ">UPTIME", "RELEASE", "HTTP", "PEER"),
        ((node["id"], *(node[place] for place in places), *_node_cells(node)) for node in found["nodes"]),
        title=f"cluster {found['name']}, {found['replication_factor']} replicas per group{era}",
    )
    session.output.table(("GROUP", "LEADER", ">TERM", ">COMMIT", "VOTERS", "LEARNERS", "IN PROGRESS"), map(_group_cells, found["groups"]))
    _show_upgrade(session, found)
    _show_standby(session, found)
    _show_warnings(session, found)
    explained = {risk["node"] for risk in found.get("risks", ()) if risk["code"] == "not-ready"}
    for node in found["nodes"]:
        if node["up"] and node["id"] not in explained and (reasons := [reason for reason in node["reasons"] if reason != "standby"]):
            session.output.say(f"{node['id']} is not ready: {'; '.join(reasons)}")
        if node["lost"]:
            session.output.say(f"{node['id']} is lost: each group that still lists it lacks a copy")
    if blockers := stop_blockers(found):
        session.output.say(f"Do not stop another node now: {'; '.join(blockers)}.")


def _show_standby(session: CommandContext, found: Cluster) -> None:
    lags = [group["standby_lag_s"] for group in found["groups"] if group.get("standby_lag_s") is not None]
    if found.get("promoting"):
        session.output.say("A planned promotion is moving the voters to the other side.")
    elif lags:
        session.output.say(f"The standby copies are at most {max(lags):,.1f} s behind.")


def _show_warnings(session: CommandContext, found: Cluster) -> None:
    for risk in found["risks"]:
        session.output.say(f"warning: {risk['detail']} [{risk['code']}, see {risk['runbook']}]")


def _show_upgrade(session: CommandContext, found: Cluster) -> None:
    """Name the nodes that keep the cluster on an older format."""
    current, offers = found["format"], {node["id"]: node["format_max"] or 0 for node in found["nodes"] if not node["lost"]}
    if (newest := max([NEWEST_FORMAT, *offers.values()])) > current:
        waiting_for = ", ".join(name for name, offer in offers.items() if offer < newest) or "the switch"
        session.output.say(f"The cluster uses format {current}. Format {newest} is waiting for {waiting_for}.")
        behind = {node["id"]: node["release"] for node in found["nodes"] if 0 < offers.get(node["id"], 0) < NEWEST_FORMAT}
        held = ", ".join(name for name, release in behind.items() if release == __version__)
        older = ", ".join(name for name, release in behind.items() if release != __version__)
        if held and older:  # An older release offers the old format with or without the setting.
            session.output.say(f"To switch, upgrade {older}, remove cluster.format_max from every node, and restart one node at a time.")
        elif held:
            session.output.say(f"To switch, remove cluster.format_max from {held}, and restart one node at a time.")


def _node_cells(node: dict[str, Any]) -> tuple[object, ...]:
    state = node["state"]
    if node.get("standby"):
        state = "standby" if state == "active" else f"standby, {state}"
    state += " (lost)" if node["lost"] else " (leaving)" if node["leaves"] else ""
    offset = node["clock_offset_s"]
    clock = None if offset is None else f"{offset * 1_000:+.0f} ms" + (" OFF" if node["clock_off"] else "")
    return (
        state,
        "up" if node["up"] else "down",
        node["leads"],
        node["holds"],
        clock,
        seconds(node["uptime_s"]),
        node["release"],
        node["http"],
        node["peer"],
    )


def _group_cells(group: dict[str, Any]) -> tuple[object, ...]:
    voters, learners = (
        ", ".join(_replica(replica) for replica in group["replicas"] if replica["role"] == role) or None for role in ("voter", "learner")
    )
    return group["group"], group["leader"], group["term"], group["commit"], voters, learners, _under_way(group)


def _replica(replica: dict[str, Any]) -> str:
    if not replica["up"]:
        return f"{replica['node']} down"
    if copied := describe_copy(replica):
        return f"{replica['node']} (copying: {copied})"
    lag = replica["lag"]
    return replica["node"] if not lag else f"{replica['node']} -{lag:,}"


def _under_way(group: dict[str, Any]) -> str | None:
    parts = []
    if change := group["change"]:
        parts += [f"{change['enter']} joining"] if change["enter"] else []
        parts += [f"{change['leave']} leaving"] if change["leave"] else []
        parts += [change["fault"]] if change["fault"] else []
    if group["transfer_to"]:
        parts.append(f"transferring to {group['transfer_to']}")
    return ", ".join(parts) or None


@cluster.command()
@click.argument("node")
@click.option("--http", required=True, metavar="HOST:PORT", help="The node's address for clients.")
@click.option("--peer", required=True, metavar="HOST:PORT", help="The node's address for other nodes.")
@click.option("--standby", is_flag=True, help="Add a standby node, which keeps copies in another region until it is promoted.")
@_watch
@remote_options
def add(session: CommandContext, node: str, http: str, peer: str, standby: bool, watch: bool) -> int:
    """Add a node, or put a drained one back in service.

    Start a new node after you have added it.

    \b
    Example:
      wheelsched cluster add n4 --http 10.0.0.4:8080 --peer 10.0.0.4:7080
    """
    session.remote.post("/v1/cluster/nodes", {"id": node, "http": http, "peer": peer} | ({"standby": True} if standby else {}))
    session.output.say(f"added {node}; list it and the others in cluster.nodes, then start it: wheelsched serve -c FILE --node {node}")
    return _follow(session, node, watch, _has_joined)


@cluster.command()
@click.argument("node")
@click.option("--http", metavar="HOST:PORT", help="The new node's address for clients, if it has changed.")
@click.option("--peer", metavar="HOST:PORT", help="The new node's address for other nodes, if it has changed.")
@_watch
@remote_options
def replace(session: CommandContext, node: str, http: str | None, peer: str | None, watch: bool) -> int:
    """Replace a node that has lost its data.

    The new node keeps the name, and starts with an empty data directory.

    \b
    Example:
      wheelsched cluster replace n3
    """
    body = {"id": node, "replace": True} | ({"http": http} if http else {}) | ({"peer": peer} if peer else {})
    session.remote.post("/v1/cluster/nodes", body)
    session.output.say(f"replaced {node}; start it with an empty node.data_dir: wheelsched serve -c FILE --node {node}")
    return _follow(session, node, watch, _has_joined)


@cluster.command()
@click.argument("node")
@_watch
@remote_options
def drain(session: CommandContext, node: str, watch: bool) -> int:
    """Move leaderships and replicas off a node.

    A replica moves only if another node can hold it.

    \b
    Example:
      wheelsched cluster drain n2 --watch
    """
    session.remote.call("POST", f"/v1/cluster/nodes/{path_segment(node)}:drain", body={})
    session.output.say(f"{node} is draining; to undo this, run `wheelsched cluster add {node} …` with its addresses")
    return _follow(session, node, watch, _is_drained)


@cluster.command()
@click.argument("node")
@click.option("--force", is_flag=True, help="Remove a node that is gone for good, even if its groups lose a replica.")
@_watch
@remote_options
def remove(session: CommandContext, node: str, force: bool, watch: bool) -> int:
    """Remove a node permanently.

    The node leaves once its replicas have moved to other nodes.

    \b
    Example:
      wheelsched cluster remove n2 --watch
    """
    session.remote.call("DELETE", f"/v1/cluster/nodes/{path_segment(node)}", params={"force": "true"} if force else None)
    session.output.say(f"{node} is leaving; it will stop once its replicas have moved")
    return _follow(session, node, watch, _has_left)


@cluster.command()
@click.argument("group")
@click.argument("node")
@remote_options
def transfer(session: CommandContext, group: str, node: str) -> int:
    """Transfer a group's leadership to another voter.

    GROUP is a number, or meta.

    \b
    Example:
      wheelsched cluster transfer 7 n2
    """
    session.output.document(session.remote.post(f"/v1/cluster/groups/{path_segment(group)}:transfer", {"to": node}))
    return OK


@cluster.command()
@remote_options
def release(session: CommandContext) -> int:
    """Start running jobs after a restore, or a promotion with --hold.

    \b
    Example:
      wheelsched cluster release --url http://10.0.0.1:8080
    """
    found = session.remote.post("/v1/hold:release")
    session.output.result(found, "released: jobs will now run" if found["was_held"] else "the cluster was not on hold")
    return OK


@cluster.command()
@click.option("--force", is_flag=True, help="Take over without the active side, and lose what has not arrived from it.")
@click.option("--without", multiple=True, metavar="NODE", help="With --force: give up for good on a standby node that is down. Repeatable.")
@click.option("--hold", is_flag=True, help="With --force: start no jobs until `wheelsched cluster release`.")
@click.option("--watch", is_flag=True, help="Wait until the promoted nodes lead every group.")
@remote_options
def promote(session: CommandContext, force: bool, without: tuple[str, ...], hold: bool, watch: bool) -> int:
    """Make the standby nodes the active side.

    Point --url at a standby node. Without --force, both sides must be up, they swap roles, and nothing is lost. If the command is
    interrupted, run it again.

    \b
    Example:
      wheelsched cluster promote --url http://10.1.0.1:8080 --watch
      wheelsched cluster promote --url http://10.1.0.1:8080 --force --without s3
    """
    if (without or hold) and not force:
        raise click.UsageError(f"{'--without' if without else '--hold'} needs --force")
    found = _request_promotion(session, force=force, without=without, hold=hold)
    if session.output.as_json:
        session.output.document(found)
    elif force:
        rows = ((group["group"], group["complete_until"]) for group in found["groups"])
        session.output.table(("GROUP", "COMPLETE UNTIL"), rows, title=f"promoted: era {found['era']}")
    if force:
        session.output.say("writes acknowledged after a group's time may be lost; repeat them with the same idempotency keys")
    else:
        session.output.say(f"era {found['era']} has begun; the voters are moving to this side")
    if found["held"]:
        session.output.say("the cluster is on hold; start its jobs with `wheelsched cluster release`")
    elif hold:
        session.output.say("warning: the cluster is not on hold, because it had been promoted before this command")
    if watch:
        _watch_until(session, _promotion_progress, lambda now: now["era"] >= found["era"] and _is_promoted(now))
        session.output.say("done")
    return OK


def _request_promotion(session: CommandContext, *, force: bool, without: Sequence[str], hold: bool) -> Any:
    """Ask the standby nodes to take over, and return the JSON response.

    The request gets 503 until the formerly active nodes have stopped, which may take an hour. It is retried after each `Retry-After`.
    """
    remote = session.remote.with_timeout(timeout_s=_PROMOTE_TIMEOUT_S, retries=0)
    for _ in range(_PROMOTE_RETRIES):
        try:
            return remote.call_json(remote.client.promote, force=force, without=without, hold=hold)
        except Unavailable as error:
            session.output.say(f"waiting: {error.detail}")
            time.sleep(error.retry_after_s or _POLL_S)
    return remote.call_json(remote.client.promote, force=force, without=without, hold=hold)


def _promoted_groups(found: Cluster) -> int:
    """Return how many groups have completed a promotion: they have a leader, and none of their voters is on a standby node."""
    standby = {node["id"] for node in found["nodes"] if node["standby"]}
    voters = [{one["node"] for one in group["replicas"] if one["role"] == "voter"} for group in found["groups"] if group["leader"]]
    return sum(standby.isdisjoint(names) for names in voters)


def _promotion_progress(found: Cluster) -> str:
    return f"{_promoted_groups(found)} of {len(found['groups'])} groups have moved"


def _is_promoted(found: Cluster) -> bool:
    return not found["promoting"] and _promoted_groups(found) == len(found["groups"])


# Following a membership change


def _follow(session: CommandContext, node: str, watch: bool, is_done: Callable[[Cluster, str], bool]) -> int:
    """Report on a membership change of `node`. With `watch`, poll the cluster and print its progress until `is_done` returns True.

    With `--json`, print only the cluster's last state. Return the exit code.
    """
    if not watch:
        if session.output.as_json:
            session.output.document(session.remote.get("/v1/cluster"))
        else:
            with suppress(CommandFailed, WheelschedError):  # the change has been made, even if this node cannot say more
                _show_warnings(session, session.remote.get("/v1/cluster"))
        return OK
    found = _watch_until(session, lambda now: _progress(now, node), lambda now: is_done(now, node), MoveEstimate(node))
    session.output.result(found)
    _show_warnings(session, found)
    if awaited := ", ".join(_awaited_members(found, node)):
        session.output.say(f"{node} has joined, but balancing waits until these members return or are replaced or removed: {awaited}")
    else:
        session.output.say("done")
    return OK


def _watch_until(
    session: CommandContext, progress: Callable[[Cluster], str], is_done: Callable[[Cluster], bool], estimate: MoveEstimate | None = None
) -> Cluster:
    """Poll the cluster and print each new line of `progress`, until `is_done` returns True. Return the cluster's last state.

    While large groups are being copied, print a line with the `estimate` every few seconds instead.
    """
    message, missed, said_s = "", 0, 0.0
    while True:
        try:
            found: Cluster = session.remote.get("/v1/cluster")
        except (CommandFailed, Unavailable, OutcomeUnknown) as error:
            # An election is in progress, or the polled node has left. The change continues regardless.
            missed += 1
            if missed > _MISSED_MAX:
                raise CommandFailed(
                    f"{session.remote.url} stopped responding ({error}). The change continues, and may be complete; run "
                    "`wheelsched cluster status` with another node's --url",
                    exit_code=UNREACHABLE,
                ) from error
            if (line := f"waiting for {session.remote.url} to respond; if that node has left, ask another with --url") != message:
                session.output.say(line)
                message = line
        else:
            missed = 0
            if estimate is not None and (copying := estimate.describe(found, time.monotonic())):
                if time.monotonic() >= said_s + _COPY_LINE_S:
                    session.output.say(f"{progress(found)}; {copying}")
                    said_s = time.monotonic()
            elif (line := progress(found)) != message:
                session.output.say(line)
                message = line
            if is_done(found):
                return found
        time.sleep(_POLL_S)


def _progress(found: Cluster, node: str) -> str:
    rows = _named(found, node)
    what = "; ".join(f"{row['id']}: {row['state']}, leads {row['leads']}, holds {row['holds']} groups" for row in rows)
    changing = [group["group"] for group in found["groups"] if group["change"]]
    lags = [replica["lag"] for group in found["groups"] for replica in group["replicas"] if replica["role"] == "learner" and replica["lag"]]
    behind = f", new replicas {max(lags):,} entries behind" if lags else ""
    return (what or f"{node}: gone") + (f"; changing groups {', '.join(changing)}{behind}" if changing else "")


def _named(found: Cluster, node: str) -> list[dict[str, Any]]:
    """Return the cluster's members that have the name `node`, including former nodes of that name, whose ids look like `n3/1`."""
    return [row for row in found["nodes"] if row["id"].partition("/")[0] == node]


def _is_quiet(groups: Iterable[dict[str, Any]]) -> bool:
    return not any(group["change"] or group["transfer_to"] for group in groups)


def _has_joined(found: Cluster, node: str) -> bool:
    """Return whether a node is active and holds its share of replicas.

    If any active node is down, the share is not required, because replicas move only once that node counts as dead.
    """
    rows = _named(found, node)
    if [row["state"] for row in rows] != ["active"] or not _is_quiet(found["groups"]):
        return False
    if any(row.get("zone") or row.get("machine") or row.get("standby") for row in found["nodes"]):
        return bool(found["settled"])  # the nodes' shares need not be equal
    others = [row for row in found["nodes"] if row["state"] == "active"]
    if not all(row["up"] for row in others):
        return bool(found.get("settled", True))
    return bool(max(row["holds"] for row in others) - rows[0]["holds"] < 2)


def _awaited_members(found: Cluster, node: str) -> list[str]:
    """Return the members that are down, and so keep an active node from getting its share of replicas."""
    active = {row["id"]: row for row in found["nodes"] if row["state"] == "active"}
    if (own := active.get(node)) is None:
        return []
    side = [row for row in active.values() if row.get("standby") == own.get("standby")]
    lacks_share = max(row["holds"] for row in side) - own["holds"] >= 2
    return [row["id"] for row in side if lacks_share and not row["up"] and row["holds"]]


def _is_drained(found: Cluster, node: str) -> bool:
    """Return whether a node leads no group and, if other nodes can take its replicas, holds none.

    It is not enough that no change is in progress, because that is also true between two changes.
    """
    rows = _named(found, node)
    sides = {row.get("standby") for row in rows}
    takers = sum(row["state"] == "active" and row["up"] and row.get("standby") in sides for row in found["nodes"])
    is_free = takers < found["replication_factor"] or all(row["holds"] == 0 for row in rows)
    return is_free and all(row["leads"] == 0 for row in rows) and _is_quiet(found["groups"])


def _has_left(found: Cluster, node: str) -> bool:
    return not _named(found, node)
