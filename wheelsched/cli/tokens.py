"""`wheelsched tokens …`."""

from __future__ import annotations

from typing import Any, Final, get_args

import click

from wheelsched.cli.options import DURATION, Session, json_option, remote_options
from wheelsched.cli.output import Output
from wheelsched.contract.names import ScopeName
from wheelsched.core.tokens import new_token

_LISTS: Final = ("scopes", "queues")


@click.group()
def tokens() -> None:
    """The tokens that callers show: make, list, rotate and revoke them.

    \b
    Example:
      wheelsched tokens new > admin-token
      wheelsched tokens create shop --tenant acme --scope produce --scope read > shop-token
    """


@tokens.command()
@json_option
def new(output: Output) -> None:
    """Print a random token; asks no node. Written to auth.admin_token_file, it may do all.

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
@click.option("--scope", "scopes", type=click.Choice(get_args(ScopeName)), multiple=True, required=True, help="What it may do. Repeatable.")
@click.option("--queue", "queues", multiple=True, help="The only queue it is good for; may end in *. Repeatable.")
@click.option("--expires-at", metavar="INSTANT", help="When it ends; never by default.")
@click.option("--cluster", is_flag=True, help="For no tenant: it may act for each, and on the cluster.")
@remote_options
def create(
    session: Session, name: str, scopes: tuple[ScopeName, ...], queues: tuple[str, ...], expires_at: str | None, cluster: bool
) -> None:
    """Make a token and print it, once and never again.

    \b
    Example:
      wheelsched tokens create shop --tenant acme --scope produce --scope read > shop-token
      wheelsched tokens create mailer --tenant acme --scope work --queue "mail*" > worker-token
    """
    options: dict[str, Any] = {"tenant": None} if cluster else {}
    made = session.remote.asked(session.client.tokens.create, name, scopes=scopes, queues=queues or None, expires_at=expires_at, **options)
    _show(session, made)


@tokens.command()
@click.argument("token_id")
@click.option("--overlap", "overlap_s", type=DURATION, help="How long the old one goes on.  [default: 1d]")
@click.option("--expires-at", metavar="INSTANT", help="When the new one ends; by default it lives as long as the old one was meant to.")
@remote_options
def rotate(session: Session, token_id: str, overlap_s: float | None, expires_at: str | None) -> None:
    """Print a token that takes the place of another, which goes on for a while.

    \b
    Example:
      wheelsched tokens rotate tok_0123456789abcdef0123 > fresh && mv fresh worker-token
    """
    _show(session, session.remote.asked(session.client.tokens.rotate, token_id, overlap_s=overlap_s, expires_at=expires_at))


def _show(session: Session, made: dict[str, Any]) -> None:
    """Of the words only the token goes to stdout, so that it can be written to a file."""
    if session.output.as_json:
        session.output.document(made)
        return
    click.echo(made["token"])
    whose = "the cluster" if made["tenant"] is None else f"tenant {made['tenant']}"
    click.echo(f"{made['token_id']}: {made['name']}, of {whose}, for {', '.join(made['scopes'])}; it is shown this once", err=True)


@tokens.command("list")
@click.option("--limit", type=click.IntRange(min=1), default=1_000, show_default=True, help="At most so many.")
@remote_options
def list_(session: Session, limit: int) -> None:
    """List tokens, without what is secret.

    \b
    Example:
      wheelsched tokens list --tenant acme
    """
    found = list(session.remote.listed(session.client.tokens.list, key="tokens", limit=limit))
    if session.output.as_json:
        session.output.document({"tokens": found})
    columns = ("TOKEN ID", "NAME", "TENANT", "SCOPES", "QUEUES", "EXPIRES", "LAST USED")
    session.output.table(columns, map(_cells, found))
    if len(found) == limit:
        session.output.say(f"the first {limit}; --limit shows more")


def _cells(token: dict[str, Any]) -> tuple[object, ...]:
    lists = (None if token[name] is None else ",".join(token[name]) for name in _LISTS)
    return (token["token_id"], token["name"], token["tenant"], *lists, token["expires_at"], token["last_used_at"])


@tokens.command()
@click.argument("token_id")
@remote_options
def revoke(session: Session, token_id: str) -> None:
    """End a token now.

    \b
    Example:
      wheelsched tokens revoke tok_0123456789abcdef0123
    """
    session.remote.asked(session.client.tokens.revoke, token_id)
    if session.output.as_json:
        session.output.document({"revoked": token_id})
    session.output.say(f"{token_id} is good for nothing any more, on every node within a second")
