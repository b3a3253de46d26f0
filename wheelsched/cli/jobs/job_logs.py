"""`wheelsched jobs logs`: print a job's log, and optionally follow it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import click

from wheelsched.cli.jobs.short_ids import full_id, in_any_tenant
from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.shared.output import print_notice
from wheelsched.core.schemas.enums import FINAL

FOLLOW_INTERVAL_S: Final = 1.0


@click.command()
@click.argument("job_id")
@click.option("--follow", "-f", is_flag=True, help="Print new lines until the job has finished. With --json, print one object for each.")
@remote_options
@in_any_tenant
def logs(session: CommandContext, job_id: str, follow: bool) -> None:
    """Show what a job's handler has logged.

    By default, workers send the log only when an attempt fails. To follow a running job, start its worker with --job-logs always.

    \b
    Example:
      wheelsched jobs logs job_01j9x2m4r8t6v0c3e5g7k9n1p4 --follow
    """
    job_id, output = full_id(session, job_id), session.output
    printed: dict[tuple[int, str], int] = {}  # the number of the last line that was printed or reported as dropped, by attempt
    while True:
        response = session.remote.call_json(session.client.jobs.logs, job_id)
        if not follow:
            output.result(response)
        for log in response["attempts"]:
            if (key := (log["attempt"], log["started_at"])) not in printed:
                output.say(f"--- attempt {log['attempt']}, started {log['started_at']}")
            for item in _new_items(log, printed.get(key, 0)):
                output.say(*_text_of(item))
                if follow:
                    output.result({"attempt": log["attempt"], **item})
            printed[key] = len(log["lines"]) + log["dropped"]
        if not follow or response["status"] in FINAL or not output.is_read:
            break
        time.sleep(FOLLOW_INTERVAL_S)
    if not printed:
        output.say(f"{job_id} is {response['status']} and has no log; by default, workers send one only when an attempt fails")
        if response["status"] in ("DEAD", "RETRYING"):
            print_notice(f"a callback, a lost worker or a handler that logs nothing leaves no log; see: wheelsched jobs get {job_id}")


def _new_items(log: dict[str, Any], last_number: int) -> Iterator[dict[str, Any]]:
    """Yield an attempt's lines after `last_number`, with `{"dropped": count}` in the place of each gap."""
    for line in log["lines"]:
        if line["number"] > last_number + 1:
            yield {"dropped": line["number"] - last_number - 1}
        if line["number"] > last_number:
            last_number = line["number"]
            yield line
    if (line_count := len(log["lines"]) + log["dropped"]) > last_number:
        yield {"dropped": line_count - last_number}


def _text_of(item: dict[str, Any]) -> list[str]:
    """Return the lines to print. A message's further lines are indented, so that they cannot pass for lines of their own."""
    if "dropped" in item:
        return [f"... {item['dropped']:,} {'line' if item['dropped'] == 1 else 'lines'} dropped"]
    first, *rest = item["message"].split("\n")
    return [f"{item['at']:<24} {item['level'].upper():<8} {first}", *("    " + text for text in rest)]
