"""`wheelsched tenants …`: manage tenants and their quotas."""

from __future__ import annotations

from typing import Any

import click

from wheelsched.cli.queues import change_parsing
from wheelsched.cli.shared.options import DURATION, CommandContext, limit_option, remote_options, require_confirmation
from wheelsched.cli.shared.setting_options import setting_options
from wheelsched.core.errors import WheelschedError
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

    Settings that you omit are reset to their defaults. `tenants set` keeps them.

    \b
    Example:
      wheelsched tenants put acme
      wheelsched tenants put globex --weight 3 --creates-per-s 500 --max-pending 1000000
    """
    before = _settings_if_known(session, name)
    answer = session.remote.call_json(session.client.tenants.put, name, **settings)
    session.output.result(answer, f"saved tenant {name}; give it access with `wheelsched tokens create NAME --tenant {name} --scope …`")
    omitted = [key for key, value in settings.items() if value is None or value is False]
    if reset := [f"{key} (was {before[key]})" for key in omitted if key in before and before[key] != answer["settings"].get(key)]:
        session.output.say(f"warning: this reset {', '.join(reset)}; `wheelsched tenants set` keeps the settings that you omit")


def _settings_if_known(session: CommandContext, name: str) -> dict[str, Any]:
    """Return a tenant's settings, or none if it is new or cannot be read quickly. `put` must work while a group has no leader."""
    remote = session.remote.with_timeout(timeout_s=3, retries=0)
    try:
        return dict(remote.call_json(remote.client.tenants.get, name)["settings"])
    except WheelschedError:
        return {}


@tenants.command("set")
@click.argument("name")
@setting_options(TenantPut, change_parsing)
@remote_options
def set_(session: CommandContext, name: str, **given: Any) -> None:
    """Change the given settings of a tenant.

    \b
    Example:
      wheelsched tenants set acme --weight 3
      wheelsched tenants set acme --max-pending none
    """
    changes: dict[str, Any] = {key: None if value == "none" else value for key, value in given.items() if value is not None}
    if not changes:
        raise click.UsageError("nothing to change; give at least one option, such as --weight 3")
    answer = session.remote.call_json(session.client.tenants.set, name, **changes)
    session.output.result(answer, f"{name}: " + ", ".join(f"{key} {value}".lower() for key, value in answer["settings"].items()))


def usage_cell(tenant: dict[str, Any], figure: str, limit: str) -> str:
    """Format a tenant's usage beside its limit, as in `7 of 100`."""
    used, most = f"{tenant['usage'][figure]:,}" if "usage" in tenant else "?", tenant["settings"][limit]
    return used if most is None else f"{used} of {most:,}"


def _cells(tenant: dict[str, Any]) -> tuple[object, ...]:
    limits = {"running": "max_concurrency", "creates_per_s": "creates_per_s", "pending": "max_pending", "stored_bytes": "max_stored_bytes"}
    usage, settings = [usage_cell(tenant, *pair) for pair in limits.items()], tenant["settings"]
    return tenant["name"], settings["weight"], *usage, settings["max_due_per_minute"], "deleting" if tenant["deleting"] else None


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
@limit_option(1_000)
@remote_options
def list_(session: CommandContext, limit: int | None) -> None:
    """List tenants with their usage and limits.

    \b
    Example:
      wheelsched tenants list
    """
    found = list(session.remote.listed(session.client.tenants.list, key="tenants", limit=limit))
    session.output.listing(
        "tenants",
        found,
        ("TENANT", ">WEIGHT", ">RUNNING", ">CREATES/S", ">PENDING", ">BYTES", ">MAX DUE/MIN", "STATE"),
        map(_cells, found),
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
