"""`wheelsched tenants …`: manage tenants and their quotas."""

from __future__ import annotations

import click

from wheelsched.cli.options import CommandContext, remote_options, require_confirmation


@click.group()
def tenants() -> None:
    """Manage tenants and their limits.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tokens create shop --tenant acme --scope produce --scope read
    """


@tenants.command()
@click.argument("name")
@click.option("--weight", type=click.IntRange(1, 1_000), help="The tenant's relative share of capacity under load.  [default: 1]")
@click.option("--max-concurrency", type=click.IntRange(0, 1_000_000), help="How many jobs may run at once.  [default: no limit]")
@click.option("--creates-per-s", type=click.IntRange(0, 1_000_000), help="How many jobs it may create per second.  [default: no limit]")
@click.option("--max-pending", type=click.IntRange(min=0), help="How many unfinished jobs it may have.  [default: no limit]")
@click.option("--max-stored-bytes", type=click.IntRange(min=0), help="How many bytes of jobs it may store.  [default: no limit]")
@click.option("--max-due-per-minute", type=click.IntRange(min=20_000), help="How many jobs may be due in one minute.  [default: no limit]")
@click.option("--reject-credentials", is_flag=True, help="Reject payloads, labels and headers with an obvious credential.")
@remote_options
def put(session: CommandContext, name: str, reject_credentials: bool, **limits: int | None) -> None:
    """Create a tenant, or replace its settings.

    Settings that you omit are reset to their defaults.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tenants put acme --weight 3 --creates-per-s 500 --max-pending 1000000
    """
    answer = session.remote.call_json(session.client.tenants.put, name, reject_credentials=reject_credentials, **limits)
    session.output.result(answer, f"saved tenant {name}; give it access with `wheelsched tokens create NAME --tenant {name} --scope …`")


@tenants.command()
@click.argument("name")
@remote_options
def get(session: CommandContext, name: str) -> None:
    """Show a tenant's settings and usage.

    \b
    Example:
      wheelsched tenants get acme
    """
    session.output.document(session.remote.call_json(session.client.tenants.get, name))


@tenants.command("list")
@click.option("--limit", type=click.IntRange(min=1), default=1_000, show_default=True, help="The maximum number to show.")
@remote_options
def list_(session: CommandContext, limit: int) -> None:
    """List tenants by name.

    \b
    Example:
      wheelsched tenants list
    """
    found = list(session.remote.listed(session.client.tenants.list, key="tenants", limit=limit))
    settings = ("weight", "max_concurrency", "creates_per_s", "max_pending", "max_stored_bytes", "max_due_per_minute")
    rows = ((each["name"], *(each["settings"][name] for name in settings), "deleting" if each["deleting"] else None) for each in found)
    session.output.listing(
        "tenants",
        found,
        ("TENANT", ">WEIGHT", ">MAX RUNNING", ">CREATES/S", ">MAX PENDING", ">MAX BYTES", ">DUE/MIN", "STATE"),
        rows,
        limit=limit,
    )


@tenants.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_options
def delete(session: CommandContext, name: str, yes: bool) -> None:
    """Delete a tenant and all its data.

    This deletes its jobs, schedules, queues and tokens.

    \b
    Example:
      wheelsched tenants delete acme --yes
    """
    require_confirmation(yes, f"delete tenant {name} and all its data")
    answer = session.remote.call_json(session.client.tenants.delete, name)
    session.output.result(answer, f"deleted tenant {name}; its data is being removed in the background")
