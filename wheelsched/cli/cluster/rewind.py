"""`wheelsched cluster rewind`: confirm that the clocks are right, so that data which is ahead of them goes back."""

from __future__ import annotations

from typing import Final

import click

from wheelsched.cli.shared.errors import OK
from wheelsched.cli.shared.options import CommandContext, remote_options, require_confirmation

_PATH: Final = "/v1/cluster:rewind"


@click.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_options
def rewind(session: CommandContext, yes: bool) -> int:
    """Set the data's time back to the nodes' clocks.

    Use this if `wheelsched check` keeps reporting data-ahead although the clocks are right. Check the time that it shows first: if the
    clocks are behind instead, a rewind starts jobs early and can repeat runs. It also ends the delay in deleting by age that follows a
    downtime.

    \b
    Example:
      wheelsched cluster rewind
    """
    found = session.remote.post(_PATH, {"dry_run": True})
    if found["groups"]:
        require_confirmation(yes, f"confirm that it is now {found['now']}, and rewind the data from {found['data_at']}")
        found = session.remote.post(_PATH, {})
        done = f"rewound {found['groups']:,} groups from {found['data_at']} to {found['now']}; their jobs are now being corrected"
    elif found.get("deletion_delay_s"):
        require_confirmation(yes, f"confirm that it is now {found['now']}, and delete whatever has expired by then")
        found, done = session.remote.post(_PATH, {}), "the data is not ahead of the clock, and deleting by age no longer waits"
    else:
        done = "the data is not ahead of the clock"
    session.output.result(found, done)
    return OK
