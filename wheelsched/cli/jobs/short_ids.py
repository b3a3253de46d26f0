"""Lets a command take the end of a job's id, as the console shows it, or the id of a job in any tenant."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Final

import click

from wheelsched.cli.shared.options import CommandContext
from wheelsched.core.errors import NotFound, WheelschedError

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


def in_any_tenant(command: Callable[..., None]) -> Callable[..., None]:
    """Make a command that only reads a job look in all tenants, if no tenant was named and the default one does not have the job."""

    @wraps(command)
    def wrapped(session: CommandContext, job_id: str, **options: Any) -> None:
        try:
            command(session, job_id, **options)
        except NotFound:
            if session.remote.names_tenant or not (found := _find_tenants(session, job_id)):
                raise
            if len(found) > 1:
                raise click.UsageError(f"{len(found)} jobs match {job_id}; give one of {', '.join(sorted(found)[:5])}") from None
            job_id, tenant = found.popitem()
            click.echo(f"the job is in tenant {tenant}", err=True)
            command(CommandContext(session.remote.with_tenant(tenant), session.output), job_id, **options)

    return wrapped


def _find_tenants(session: CommandContext, text: str) -> dict[str, str]:
    """Return the tenant of each job whose id ends with `text`. There are none if the token or the server cannot search all tenants."""
    found: dict[str, str] = {}
    client, cursor = session.remote.with_timeout(timeout_s=10, retries=0).client, None
    with suppress(WheelschedError):
        while True:
            page = client.jobs.search(text, cursor=cursor, all_tenants=True)
            found |= page.tenants
            if (cursor := page.next_cursor) is None:
                return found
    return {}
