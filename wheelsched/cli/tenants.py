"""`wheelsched tenants …`: manage tenants and their quotas."""

from __future__ import annotations

from typing import Any

import click

from wheelsched.cli.options import DURATION, CommandContext, remote_options, require_confirmation
from wheelsched.cli.setting_options import setting_options
from wheelsched.core.limits import SETTING_MAX
from wheelsched.core.schemas.declarations import DeclaredField
from wheelsched.core.schemas.tenants import TenantPut


@click.group()
def tenants() -> None:
    """Manage tenants and their limits.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tokens create shop --tenant acme --scope produce --scope read
    """


def _parsing(setting: DeclaredField) -> dict[str, Any]:
    """Return how the option of a tenant setting is parsed. An omitted option resets the setting."""
    if setting.kind is bool:
        return {"is_flag": True}
    number: Any = click.IntRange if setting.kind is int else click.FloatRange
    kind = DURATION if setting.is_duration else number(setting.ge, None if setting.le == SETTING_MAX else setting.le)
    default = setting.default_text or ("no limit" if setting.default is None else setting.default)
    return {"type": kind, "help": f" [default: {default}]"}


@tenants.command()
@click.argument("name")
@setting_options(TenantPut, _parsing)
@remote_options
def put(session: CommandContext, name: str, **settings: Any) -> None:
    """Create a tenant, or replace its settings.

    Settings that you omit are reset to their defaults.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tenants put acme --weight 3 --creates-per-s 500 --max-pending 1000000
    """
    answer = session.remote.call_json(session.client.tenants.put, name, **settings)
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
