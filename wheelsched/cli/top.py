"""`wheelsched top`: show current problems, totals, and the queues in the worst state."""

from __future__ import annotations

import shutil
import sys
import time
from typing import Any, Final, Literal

import click

from wheelsched.cli.queues import depth_cell, seconds
from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.tenants import usage_cell

# A node does not refresh its overview more often than this.
_REFRESH_S: Final = 2.0
_TROUBLE_LINES: Final = 8
_BUSIEST_SHOWN: Final = 3
_TENANT_COLUMNS: Final = ("TENANT", ">QUEUED", ">OLDEST", ">RUNNING", ">PENDING", ">CREATES/S", ">STARTS/S", ">LOAD", "~PROBLEMS")
_COLUMNS: Final = ("QUEUE", ">QUEUED", ">OLDEST", ">RUNNING", ">STARTS/S", ">EMPTY IN", ">SCHEDULED", ">DEAD", ">IDLE WORKERS", "~PROBLEMS")


@click.command()
@click.option("--once", is_flag=True, help="Print once and exit. This is the default if the output is not a terminal.")
@click.option("--prefix", help="Only queues whose names start with this.")
@click.option("--all-tenants", is_flag=True, help="Cover the whole cluster. This needs a cluster token.")
@remote_options
def top(session: CommandContext, once: bool, prefix: str | None, all_tenants: bool) -> None:
    """Show queues and their problems, refreshing until Ctrl-C.

    \b
    Example:
      wheelsched top
      wheelsched top --once --prefix billing
      wheelsched top --all-tenants
    """
    if all_tenants and prefix:
        raise click.UsageError("--prefix selects one tenant's queues, so it cannot be combined with --all-tenants")
    is_live = sys.stdout.isatty() and not once and not session.output.as_json
    while True:
        overview = session.remote.call_json(session.client.overview, all_tenants=all_tenants)
        room = shutil.get_terminal_size().lines - min(len(overview["trouble"]), _TROUBLE_LINES) - 10 if is_live else 20
        lists: dict[str, Any] = {"queues": []}
        if all_tenants:
            lists = {"tenants": _tenants(session, "trouble", max(room - 1, 3)), "busiest": _tenants(session, "load", _BUSIEST_SHOWN)}
        # Without a leader the listing would fail, and the overview matters more.
        elif all(trouble["code"] != "no-leader" for trouble in overview["trouble"]):
            page = session.remote.call_json(session.client.queues.list, prefix=prefix, order="trouble", limit=max(room, 3))
            lists = {"queues": page["queues"]}
        if is_live:
            click.clear()
        _show(session, overview, lists)
        if not is_live:
            return
        time.sleep(_REFRESH_S)


def _tenants(session: CommandContext, order: Literal["trouble", "load"], limit: int) -> Any:
    return session.remote.call_json(session.client.tenants.list, order=order, limit=limit)["tenants"]


def _show(session: CommandContext, overview: dict[str, Any], lists: dict[str, Any]) -> None:
    output, trouble = session.output, overview["trouble"]
    count = overview.get("trouble_count", len(trouble))
    calm = "all on time" if "tenants" in lists else "all on time in this tenant"
    facts = [f"{count:,} problem{'s' * (count != 1)}"] if trouble else []
    is_counted = all(each["code"] not in ("no-leader", "incomplete") for each in trouble)
    if is_counted and (dead := overview["jobs"]["dead"]):
        facts.append(f"{dead:,} dead letter{'s' * (dead != 1)}")
    if overview.get("is_loading"):
        facts.append("still loading the backlog, so some due jobs count as scheduled")
    output.result(overview | lists, f"{overview['now']}  {'; '.join(facts) or calm}")
    if trouble:
        rows = [(each["severity"], each["code"], _place(each), each["since"], each["detail"]) for each in trouble[:_TROUBLE_LINES]]
        output.table(("SEVERITY", "PROBLEM", "QUEUE", "SINCE", "~DETAIL"), rows)
    if (more := count - len(trouble[:_TROUBLE_LINES])) > 0:
        output.say(f"and {more:,} more")
    if is_counted:
        output.say("", ", ".join(f"{count:,} {name}" for name, count in overview["jobs"].items()))
        if dead_queues := overview.get("dead_queues"):
            output.say("most dead letters: " + ", ".join(f"{_place(each)} {each['jobs']:,}" for each in dead_queues))
        oldest, p99 = seconds(overview["oldest_ready_age_s"]), seconds(overview["lateness"]["precise"]["p99_s"])
        output.say(f"oldest due job: {oldest or 'none'}; lateness of precise jobs, p99: {p99 or 'none started'}", "")
    else:
        output.say("", "the numbers of jobs are unknown, because some groups could not be counted", "")
    if "queues" in lists:
        if is_counted:
            output.table(_COLUMNS, map(_cells, lists["queues"]))
        return
    busiest = [f"{each['name']} {share:.0%}" for each in lists["busiest"] if (share := each["activity"]["load_share"])]
    output.say(f"tenants: {overview['tenant_count']:,}; busiest in the last minute: {', '.join(busiest) or 'none'}")
    output.table(_TENANT_COLUMNS, map(_tenant_cells, lists["tenants"]))


def _place(trouble: dict[str, Any]) -> str | None:
    return f"{trouble['tenant']}/{trouble['queue'] or '*'}" if "tenant" in trouble else trouble["queue"]


def _tenant_cells(tenant: dict[str, Any]) -> tuple[object, ...]:
    activity = tenant["activity"]
    if "usage" not in tenant:  # some groups were not counted
        return (tenant["name"], *["?"] * (len(_TENANT_COLUMNS) - 2), ", ".join(activity["trouble"]))
    return (
        tenant["name"],
        activity["jobs"]["ready"],
        seconds(activity["oldest_ready_age_s"]),
        usage_cell(tenant, "running", "max_concurrency"),
        usage_cell(tenant, "pending", "max_pending"),
        usage_cell(tenant, "creates_per_s", "creates_per_s"),
        f"{activity['starts_per_s']:.1f}",
        f"{activity['load_share']:.0%}",
        ", ".join(activity["trouble"]) or None,
    )


def _cells(queue: dict[str, Any]) -> tuple[object, ...]:
    cap = queue["settings"]["max_concurrency"]
    return (
        queue["name"],
        depth_cell(queue, "QUEUED"),
        seconds(queue["oldest_ready_age_s"]),
        queue["running"] if cap is None else f"{queue['running']} of {cap}",
        f"{queue['starts_per_s']:.1f}",
        seconds(queue["empty_in_s"] or None),
        depth_cell(queue, "SCHEDULED", "RETRYING"),
        depth_cell(queue, "DEAD"),
        queue["waiting_workers"],
        ", ".join(queue["trouble"]) or None,
    )
