"""Lets a command take the end of a job's id, as the console shows it."""

from __future__ import annotations

import re
from typing import Final

import click

from wheelsched.cli.options import CommandContext
from wheelsched.core.errors import NotFound

_SHORT_ID: Final = re.compile(r"…?([0-9a-f]{8,32})")


def full_id(session: CommandContext, text: str) -> str:
    """Return the id of the one job whose id ends with `text`. Anything but 8 or more hexadecimal digits is returned unchanged."""
    if (match := _SHORT_ID.fullmatch(text)) is None:
        return text
    found, cursor = set[str](), None
    while True:
        page = session.client.jobs.search(match[1], cursor=cursor)
        found |= {job.job_id for job in page.jobs if job.job_id.endswith(match[1])}  # The search also matches job keys.
        if (cursor := page.next_cursor) is None:
            break
    if not found:
        raise NotFound(f"no job's id ends with {match[1]}")
    if len(found) > 1:
        raise click.UsageError(f"{len(found)} jobs have an id that ends with {match[1]}; give one of {', '.join(sorted(found)[:5])}")
    return found.pop()
