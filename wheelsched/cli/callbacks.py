"""`wheelsched targets …` and `wheelsched signing-secrets …`: inspect callback targets, and manage the secrets that sign callbacks."""

from __future__ import annotations

from typing import Any, Final, get_args

import click

from wheelsched.cli.shared.options import DURATION, CommandContext, limit_option, remote_options
from wheelsched.cli.shared.output import short
from wheelsched.core.schemas.enums import TargetStateName

_COLUMNS: Final = ("TARGET", "STATE", ">IN FLIGHT", ">WAITING", ">FAILURES", "NEXT PROBE", "~LAST ERROR")


@click.group()
def targets() -> None:
    """Inspect and reset the circuit breakers of callback targets.

    \b
    Example:
      wheelsched targets list --failing
      wheelsched targets reset https://api.example.com:443
    """


@targets.command("list")
@click.option("--state", type=click.Choice(get_args(TargetStateName)), help="Only targets whose breaker is in this state.")
@click.option("--failing", is_flag=True, help="Only targets whose latest calls have failed, whatever their breaker's state.")
@limit_option(1_000)
@remote_options
def list_(session: CommandContext, state: TargetStateName | None, failing: bool, limit: int | None) -> None:
    """List recently called and failing targets.

    \b
    Example:
      wheelsched targets list
    """
    found = list(session.remote.listed(session.client.targets.list, key="targets", limit=limit, state=state, failing=failing))
    session.output.listing("targets", found, _COLUMNS, map(_cells, found), limit=limit)
    if urls := [(url["url"], url["failures"], url["last_failed_at"]) for target in found for url in target.get("failing_urls", ())]:
        session.output.say("")
        session.output.table(("FAILING URL", ">FAILURES", "LAST FAILED"), urls)


def _cells(target: dict[str, Any]) -> tuple[object, ...]:
    numbers = (target["in_flight"], target["waiting"], target["failures"])
    nodes = ", ".join(target.get("unreachable_from", ()))
    state = target["state"] + (nodes and f" (unreachable from {nodes})")
    return (target["target"], state, *numbers, target["next_probe_at"], short(target["last_error"]))


@targets.command()
@click.argument("target")
@remote_options
def reset(session: CommandContext, target: str) -> None:
    """Close a target's circuit breaker and resume callbacks.

    \b
    Example:
      wheelsched targets reset https://api.example.com:443
    """
    found = session.remote.call_json(session.client.targets.reset, target)
    session.output.result(found, f"{found['target']} is {found['state']}; {found['waiting']} jobs are waiting for it")


@click.group("signing-secrets")
def signing_secrets() -> None:
    """Manage the secrets that sign HTTP callbacks.

    \b
    Example:
      wheelsched signing-secrets show api.example.com
    """


@signing_secrets.command()
@click.argument("host")
@remote_options
def show(session: CommandContext, host: str) -> None:
    """Show a host's valid signing secrets, newest first.

    \b
    Example:
      wheelsched signing-secrets show api.example.com
    """
    found = session.remote.call_json(session.client.signing_secrets.get, host)
    session.output.result(found)
    session.output.table(
        ("SECRET", "CREATED", "EXPIRES"), ((one["secret"], one["created_at"], one["expires_at"]) for one in found["secrets"])
    )


@signing_secrets.command()
@click.option("--overlap", "overlap_s", type=DURATION, help="How long to also sign with the old secrets.  [default: 24h]")
@remote_options
def rotate(session: CommandContext, overlap_s: float | None) -> None:
    """Rotate the signing secrets of all hosts.

    \b
    Example:
      wheelsched signing-secrets rotate --overlap 7d
    """
    found = session.remote.call_json(session.client.signing_secrets.rotate, overlap_s=overlap_s)
    session.output.result(found, "secrets rotated; get each receiver's new secret with `wheelsched signing-secrets show HOST`")
