"""`wheelsched workers`: list the workers that a cluster has seen."""

from __future__ import annotations

from typing import Any

import click

from wheelsched.cli.shared.options import CommandContext, limit_option, remote_options


@click.command()
@limit_option(1_000)
@remote_options
def workers(session: CommandContext, limit: int | None) -> None:
    """List the named workers seen in the last 10 minutes.

    With a token that is restricted to queues, RUNNING counts only the jobs of those queues.

    \b
    Example:
      wheelsched workers
    """
    found = list(session.remote.listed(session.client.workers.list, key="workers", limit=limit))
    rows = [(each["worker"], _usage(each), each["last_seen_at"], ", ".join(each["queues"])) for each in found]
    session.output.listing("workers", found, ("WORKER", ">RUNNING", "LAST SEEN", "~QUEUES"), rows, limit=limit)


def _usage(worker: dict[str, Any]) -> str:
    if worker.get("is_stopped"):
        return "stopped"
    if worker.get("is_polling") is False and not worker["running"]:
        return "not polling"
    return f"{worker['running']} of {worker['slots']}" if worker.get("slots") else str(worker["running"])
