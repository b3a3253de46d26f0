"""`wheelsched tokens …`: manage API tokens."""

from __future__ import annotations

from typing import Any, Final, get_args

import click

from wheelsched.cli.shared.options import DURATION, TIME, CommandContext, json_option, limit_option, remote_options
from wheelsched.cli.shared.output import Output, printable
from wheelsched.core.schemas.enums import ScopeName
from wheelsched.core.tokens import new_token

_LISTS: Final = ("scopes", "queues")


@click.group()
def tokens() -> None:
    """Manage API tokens.

    \b
    Example:
      wheelsched tokens new > admin-token
      wheelsched tokens create shop --tenant acme --scope produce --scope read > shop-token
    """


@tokens.command()
@json_option
def new(output: Output) -> None:
    """Generate a random token without contacting a node.

    Put it in auth.admin_token_file to give it full access.

    \b
    Example:
      wheelsched tokens new > admin-token
    """
    if output.as_json:
        output.document({"token": new_token()})
    else:
        click.echo(new_token())


@tokens.command()
@click.argument("name")
@click.option(
    "--scope", "scopes", type=click.Choice(get_args(ScopeName)), multiple=True, required=True, help="A scope to grant; may be repeated."
)
@click.option("--queue", "queues", multiple=True, help="Restrict the token to this queue, which may end in *. May be repeated.")
@click.option("--expires-at", type=TIME, help="When the token expires.  [default: never]")
@click.option("--cluster", is_flag=True, help="Create a cluster token, which is valid for all tenants and the cluster itself.")
@remote_options
def create(
    session: CommandContext, name: str, scopes: tuple[ScopeName, ...], queues: tuple[str, ...], expires_at: str | None, cluster: bool
) -> None:
    """Create a token and print it.

    The token cannot be shown again.

    \b
    Example:
      wheelsched tokens create shop --tenant acme --scope produce --scope read > shop-token
      wheelsched tokens create mailer --tenant acme --scope work --queue "mail*" > worker-token
    """
    options: dict[str, Any] = {"tenant": None} if cluster else {}
    made = session.remote.call_json(
        session.client.tokens.create, name, scopes=scopes, queues=queues or None, expires_at=expires_at, **options
    )
    _show(session, made)


@tokens.command()
@click.argument("token_id")
@click.option("--overlap", "overlap_s", type=DURATION, help="How long the old token stays valid.  [default: 1d]")
@click.option("--expires-at", type=TIME, help="When the new token expires. By default it gets the old token's lifetime.")
@remote_options
def rotate(session: CommandContext, token_id: str, overlap_s: float | None, expires_at: str | None) -> None:
    """Replace a token, keeping the old one valid for a while.

    \b
    Example:
      wheelsched tokens rotate tok_0123456789abcdef0123 > fresh && mv fresh worker-token
    """
    _show(session, session.remote.call_json(session.client.tokens.rotate, token_id, overlap_s=overlap_s, expires_at=expires_at))


def _show(session: CommandContext, made: dict[str, Any]) -> None:
    """Print a new token. Only the token itself goes to stdout, so that it can be redirected to a file."""
    if session.output.as_json:
        session.output.document(made)
        return
    click.echo(made["token"])
    whose = "the cluster" if made["tenant"] is None else f"tenant {made['tenant']}"
    about = f"{made['token_id']}: {made['name']}, for {whose}, scopes {', '.join(made['scopes'])}; it cannot be shown again"
    click.echo(printable(about), err=True)


@tokens.command("list")
@limit_option(1_000)
@remote_options
def list_(session: CommandContext, limit: int | None) -> None:
    """List tokens, without their secret values.

    \b
    Example:
      wheelsched tokens list --tenant acme
    """
    found = list(session.remote.listed(session.client.tokens.list, key="tokens", limit=limit))
    columns = ("TOKEN ID", "NAME", "TENANT", "SCOPES", "QUEUES", "EXPIRES", "LAST USED")
    session.output.listing("tokens", found, columns, map(_cells, found), limit=limit)


def _cells(token: dict[str, Any]) -> tuple[object, ...]:
    lists = (None if token[name] is None else ",".join(token[name]) for name in _LISTS)
    return (token["token_id"], token["name"], token["tenant"], *lists, token["expires_at"], token["last_used_at"])


@tokens.command()
@click.argument("token_id")
@remote_options
def revoke(session: CommandContext, token_id: str) -> None:
    """Revoke a token immediately.

    \b
    Example:
      wheelsched tokens revoke tok_0123456789abcdef0123
    """
    session.remote.call_json(session.client.tokens.revoke, token_id)
    session.output.result({"revoked": token_id}, f"revoked {token_id}; every node will reject it within a second")
