"""`wheelsched tasks`: list each task's successes, failures and durations in the last hour."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.shared.output import print_notice

_COLUMNS: Final = ("QUEUE", "~TASK", ">RUNNING", ">SUCCEEDED", ">FAILED", ">DEAD", ">MEDIAN", ">P95", ">LONGEST")
# The sort is stable, and the server lists tasks by queue and name.
_ORDERS: Final[dict[str, Callable[[dict[str, Any]], float]]] = {
    "name": lambda _: 0,
    "attempts": lambda task: -task["succeeded"] - task["failed"],
    "failures": lambda task: -task["failed"],
    "duration": lambda task: -task["duration"]["p95_s"] if task["duration"] else 1,
}


@click.command()
@click.option("--queue", help="Only the tasks of this queue.")
@click.option("--order", type=click.Choice(list(_ORDERS)), default="name", show_default=True, help="What to sort by. Numbers descend.")
@remote_options
def tasks(session: CommandContext, queue: str | None, order: str) -> None:
    """Show each task's successes, failures and durations in the last hour.

    A job's task is the value of its `task` label.

    \b
    Example:
      wheelsched tasks --order duration
      wheelsched jobs list --task send_invoice --status DEAD
    """
    found = sorted(session.remote.listed(session.client.tasks.list, key="tasks", limit=None, queue=queue), key=_ORDERS[order])
    session.output.listing("tasks", found, _COLUMNS, map(_cells, found))
    for task in found:
        if task.get("retried") and not session.output.as_json:
            print_notice(
                f"Celery retried {task['retried']:,} of the {task['succeeded']:,} succeeded jobs of {task['task'] or 'other tasks'}"
            )


def _cells(task: dict[str, Any]) -> tuple[object, ...]:
    counts = (task[name] for name in ("running", "succeeded", "failed", "dead"))
    durations = (task["duration"] and f"{task['duration'][name]:.3f}s" for name in ("p50_s", "p95_s", "max_s"))
    return task["queue"], task["task"] or "(other tasks)", *counts, *durations
