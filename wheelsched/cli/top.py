"""`wheelsched top`: show current problems, totals, and the queues in the worst state."""

from __future__ import annotations

import shutil
import sys
import time
from typing import Any, Final

import click

from wheelsched.cli.options import CommandContext, remote_options
from wheelsched.cli.queues import seconds

# A node does not refresh its overview more often than this.
_REFRESH_S: Final = 2.0
_TROUBLE_LINES: Final = 8
_COLUMNS: Final = ("QUEUE", ">QUEUED", ">OLDEST", ">RUNNING", ">STARTS/S", ">EMPTY IN", ">SCHEDULED", ">DEAD", ">IDLE WORKERS", "~PROBLEMS")


@click.command()
@click.option("--once", is_flag=True, help="Print once and exit. This is the default if the output is not a terminal.")
@click.option("--prefix", help="Only queues whose names start with this.")
@remote_options
def top(session: CommandContext, once: bool, prefix: str | None) -> None:
    """Show queues and their problems, refreshing until Ctrl-C.

    \b
    Example:
      wheelsched top
      wheelsched top --once --prefix billing
    """
    is_live = sys.stdout.isatty() and not once and not session.output.as_json
    while True:
        overview = session.remote.call_json(session.client.overview)
        room = shutil.get_terminal_size().lines - min(len(overview["trouble"]), _TROUBLE_LINES) - 10 if is_live else 20
        queues = []
        # Without a leader the listing would fail, and the overview matters more.
        if all(trouble["code"] != "no-leader" for trouble in overview["trouble"]):
            queues = session.remote.call_json(session.client.queues.list, prefix=prefix, order="trouble", limit=max(room, 3))["queues"]
        if is_live:
            click.clear()
        _show(session, overview, queues)
        if not is_live:
            return
        time.sleep(_REFRESH_S)


def _show(session: CommandContext, overview: dict[str, Any], queues: list[dict[str, Any]]) -> None:
    output, trouble = session.output, overview["trouble"]
    output.result(
        overview | {"queues": queues},
        f"{overview['now']}  " + (f"{len(trouble)} problem{'s' * (len(trouble) != 1)}" if trouble else "all on time"),
    )
    if trouble:
        rows = [(each["severity"], each["code"], each["queue"], each["since"], each["detail"]) for each in trouble[:_TROUBLE_LINES]]
        output.table(("SEVERITY", "PROBLEM", "QUEUE", "SINCE", "~DETAIL"), rows)
    if len(trouble) > _TROUBLE_LINES:
        output.say(f"and {len(trouble) - _TROUBLE_LINES} more")
    output.say("", ", ".join(f"{count:,} {name}" for name, count in overview["jobs"].items()))
    oldest, p99 = seconds(overview["oldest_ready_age_s"]), seconds(overview["lateness"]["precise"]["p99_s"])
    output.say(f"oldest due job: {oldest or 'none'}; lateness of precise jobs, p99: {p99 or 'none started'}", "")
    output.table(_COLUMNS, map(_cells, queues))


def _cells(queue: dict[str, Any]) -> tuple[object, ...]:
    depth = {status: sum(counts.values()) for status, counts in queue["depth"].items()}
    cap = queue["settings"]["max_concurrency"]
    return (
        queue["name"],
        depth["QUEUED"],
        seconds(queue["oldest_ready_age_s"]),
        queue["running"] if cap is None else f"{queue['running']} of {cap}",
        f"{queue['starts_per_s']:.1f}",
        seconds(queue["empty_in_s"] or None),
        depth["SCHEDULED"] + depth["RETRYING"],
        depth["DEAD"],
        queue["waiting_workers"],
        ", ".join(queue["trouble"]) or None,
    )
