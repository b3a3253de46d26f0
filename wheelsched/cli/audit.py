"""`wheelsched audit`: list the audit log."""

from __future__ import annotations

from typing import Any

import click

from wheelsched.cli.shared.options import TIME, CommandContext, limit_option, remote_options


@click.command()
@click.option("--from", "from_", type=TIME, help="Show changes at or after this time.")
@click.option("--to", type=TIME, help="Show changes before this time.")
@click.option("--actor", metavar="NAME", help="Only changes made with this token (by name or id), or by this person.")
@click.option("--action", help="Only this action, such as `queues_pause`.")
@limit_option(100)
@remote_options
def audit(session: CommandContext, limit: int | None, **wanted: str | None) -> None:
    """Show the audit log, newest first.

    With --json, each entry includes the details of the change.

    \b
    Example:
      wheelsched audit --actor deploy --from 2026-12-01T00:00:00Z
    """
    found = list(session.remote.listed(session.client.audit.list, key="entries", limit=limit, **wanted))
    session.output.listing("entries", found, ("AT", "TENANT", "ACTOR", "ACTION", "OBJECT"), map(_cells, found), limit=limit, which="latest")


def _cells(entry: dict[str, Any]) -> tuple[object, ...]:
    actor = entry["actor"]
    return entry["at"], entry["tenant"], None if actor is None else actor["name"], entry["action"], entry["object"]
