"""`wheelsched forecast`: show how many jobs will be due in each minute."""

from __future__ import annotations

from typing import Any, Final

import click

from wheelsched.cli.shared.options import TIME, CommandContext, remote_options

_BAR_WIDTH: Final = 40


@click.command()
@click.option("--from", "from_", type=TIME, help="The first minute to include.  [default: now]")
@click.option("--to", type=TIME, help="The end of the range, at most seven days later.  [default: a day later]")
@click.option("--top", type=click.IntRange(min=1), default=20, show_default=True, help="How many of the busiest minutes to show.")
@click.option("--all-tenants", is_flag=True, help="Cover the whole cluster. This needs a cluster token.")
@remote_options
def forecast(session: CommandContext, from_: str | None, to: str | None, top: int, all_tenants: bool) -> None:
    """Show the upcoming minutes with the most jobs due.

    The forecast counts waiting jobs and the runs of schedules, but not retries. It is refreshed
    at most once a minute.

    \b
    Example:
      wheelsched forecast
      wheelsched forecast --from 2026-11-27T00:00:00Z --to 2026-11-28T00:00:00Z --top 5
    """
    found = session.remote.call_json(session.client.forecast, from_at=from_, to_at=to, all_tenants=all_tenants)
    minutes: list[dict[str, Any]] = found["minutes"]
    if session.output.as_json:
        session.output.document(found)
        return
    busiest = sorted(minutes, key=lambda minute: (-minute["jobs"], minute["at"]))[:top]
    most = max((minute["jobs"] for minute in busiest), default=0)
    session.output.table(
        ("MINUTE", ">JOBS", "", "BUSIEST QUEUE"), [_cells(minute, most) for minute in sorted(busiest, key=lambda minute: minute["at"])]
    )
    total = sum(minute["jobs"] for minute in minutes)
    session.output.say(f"{total:,} jobs in {len(minutes):,} minutes between {found['from']} and {found['to']}")


def _cells(minute: dict[str, Any], most: int) -> tuple[object, ...]:
    first = minute["queues"][0]
    name = f"{first['tenant']}/{first['queue']}" if "tenant" in first else first["queue"]
    share = f"{name} ({first['jobs']:,})" if len(minute["queues"]) > 1 else name
    return minute["at"], f"{minute['jobs']:,}", "█" * max(1, round(_BAR_WIDTH * minute["jobs"] / most)), share
