"""`wheelsched audit`."""

from __future__ import annotations

from typing import Any

import click

from wheelsched.cli.options import Session, remote_options


@click.command()
@click.option("--from", "from_", metavar="INSTANT", help="Changes at or after this instant.")
@click.option("--to", metavar="INSTANT", help="Changes before this instant.")
@click.option("--actor", metavar="TOKEN", help="Changes made with this token, by its name or id.")
@click.option("--action", help="Changes of this kind, as `queues_pause`.")
@click.option("--limit", type=click.IntRange(min=1), default=100, show_default=True, help="At most so many.")
@remote_options
def audit(session: Session, limit: int, **wanted: str | None) -> None:
    """Show who changed what, newest first. With --json: all that is known of each.

    \b
    Example:
      wheelsched audit --actor deploy --from 2026-12-01T00:00:00Z
    """
    found = list(session.remote.listed(session.client.audit.list, key="entries", limit=limit, **wanted))
    if session.output.as_json:
        session.output.document({"entries": found})
    session.output.table(("AT", "TENANT", "ACTOR", "ACTION", "OBJECT"), map(_cells, found))
    if len(found) == limit:
        session.output.say(f"the latest {limit}; --limit shows more")


def _cells(entry: dict[str, Any]) -> tuple[object, ...]:
    actor = entry["actor"]
    return entry["at"], entry["tenant"], None if actor is None else actor["name"], entry["action"], entry["object"]
