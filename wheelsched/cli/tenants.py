"""`wheelsched tenants …`."""

from __future__ import annotations

import click

from wheelsched.cli.options import Session, be_sure, remote_options


@click.group()
def tenants() -> None:
    """Who shares this cluster: make, look at and delete tenants.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tokens create shop --tenant acme --scope produce --scope read
    """


@tenants.command()
@click.argument("name")
@click.option("--weight", type=click.IntRange(1, 1_000), help="Its part of what tenants share while it is short.  [default: 1]")
@click.option("--max-concurrency", type=click.IntRange(0, 1_000_000), help="Jobs that may run at once.  [default: no limit]")
@click.option("--creates-per-s", type=click.IntRange(0, 1_000_000), help="Jobs that it may create a second.  [default: no limit]")
@click.option("--max-pending", type=click.IntRange(min=0), help="Unfinished jobs from which on it may create none.  [default: no limit]")
@click.option("--max-stored-bytes", type=click.IntRange(min=0), help="Bytes in jobs from which on it may create none.  [default: no limit]")
@click.option("--max-due-per-minute", type=click.IntRange(min=20_000), help="Jobs that it may create for one minute.  [default: no limit]")
@remote_options
def put(session: Session, name: str, **settings: int | None) -> None:
    """Make a tenant, or replace its settings; what is left out returns to its default.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tenants put acme --weight 3 --creates-per-s 500 --max-pending 1000000
    """
    answer = session.remote.asked(session.client.tenants.put, name, **settings)
    if session.output.as_json:
        session.output.document(answer)
    session.output.say(f"{name} is a tenant; `wheelsched tokens create NAME --tenant {name} --scope …` lets somebody in")


@tenants.command()
@click.argument("name")
@remote_options
def get(session: Session, name: str) -> None:
    """Show a tenant, whole.

    \b
    Example:
      wheelsched tenants get acme
    """
    session.output.document(session.remote.asked(session.client.tenants.get, name))


@tenants.command("list")
@click.option("--limit", type=click.IntRange(min=1), default=1_000, show_default=True, help="At most so many.")
@remote_options
def list_(session: Session, limit: int) -> None:
    """List tenants by name.

    \b
    Example:
      wheelsched tenants list
    """
    found = list(session.remote.listed(session.client.tenants.list, key="tenants", limit=limit))
    if session.output.as_json:
        session.output.document({"tenants": found})
    settings = ("weight", "max_concurrency", "creates_per_s", "max_pending", "max_stored_bytes", "max_due_per_minute")
    rows = (
        (each["name"], *(each["settings"][name] for name in settings), "is being deleted" if each["deleting"] else None) for each in found
    )
    session.output.table(("TENANT", ">WEIGHT", ">MAX RUNNING", ">CREATES/S", ">MAX PENDING", ">MAX BYTES", ">DUE/MIN", "STATE"), rows)
    if len(found) == limit:
        session.output.say(f"the first {limit}; --limit shows more")


@tenants.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask.")
@remote_options
def delete(session: Session, name: str, yes: bool) -> None:
    """Delete a tenant with its jobs, schedules, queues and tokens.

    \b
    Example:
      wheelsched tenants delete acme --yes
    """
    be_sure(yes, f"delete {name} and all that it has")
    answer = session.remote.asked(session.client.tenants.delete, name)
    if session.output.as_json:
        session.output.document(answer)
    session.output.say(f"nobody knows {name} any more; what it has goes in the background")
