"""`wheelsched events` and `wheelsched sinks …`."""

from __future__ import annotations

from typing import Any, Final, get_args

import click

from wheelsched.cli.shared.callback_options import join_headers
from wheelsched.cli.shared.options import CommandContext, Timestamp, remote_options
from wheelsched.cli.shared.output import short
from wheelsched.client.events import FOLLOW_WAIT_S
from wheelsched.core.limits import PAGE_MAX
from wheelsched.core.schemas.enums import EventTypeName

_COLUMNS: Final = ("NAME", "~URL", "TYPES", ">LAG S", "MISSED UNTIL", "~LAST ERROR")
_types: Final = click.option(
    "--type", "types", multiple=True, type=click.Choice(get_args(EventTypeName)), help="Only events of this type; may be repeated."
)
_queues: Final = click.option("--queue", "queues", multiple=True, help="Only events from this queue; may be repeated.")


@click.command()
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--from", "from_", type=Timestamp("now"), metavar="now|TIME", help="Where to start.  [default: the oldest retained event]")
@_types
@_queues
@remote_options
def events(session: CommandContext, follow: bool, from_: str | None, **wanted: Any) -> None:
    """Show job events, oldest first.

    With --json, each line is one CloudEvent.

    \b
    Example:
      wheelsched events --type dead --queue mail
      wheelsched events --follow --from now
    """
    output, cursor = session.output, None
    while output.is_read:
        place: dict[str, Any] = {"cursor": cursor, "wait_s": FOLLOW_WAIT_S * follow} if cursor else {"from_": from_}
        page = session.remote.call_json(session.client.events.list, limit=PAGE_MAX, **place, **wanted)
        for event in page["events"]:
            output.result(event, _line(event))
        if not follow and len(page["events"]) < PAGE_MAX and "has_more" not in page:
            return
        cursor = page["next_cursor"]


def _line(event: dict[str, Any]) -> str:
    data, kind = event["data"], event["type"].rpartition(".")[2]
    if kind == "trouble":
        words = f"{data['code']} is resolved" if data["until"] else f"{data['code']}: {data['detail']}"
    else:
        words = f"{data['job_id']}  v{data['version']}  {short(data.get('error')) or ''}"
    return f"{event['time']:24}  {kind:16}  {data['queue']}  {words}".rstrip()


@click.group()
def sinks() -> None:
    """Manage webhooks that receive job events.

    \b
    Example:
      wheelsched sinks put oncall https://alerts.example.com/hook --type trouble --type dead
      wheelsched sinks list
    """


@sinks.command()
@click.argument("name")
@click.argument("to", metavar="URL")
@_types
@_queues
@click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="A header to send with each request; may be repeated.")
@click.option(
    "--secret-header",
    "secrets",
    multiple=True,
    metavar="NAME=FILE",
    help="A header whose value is in executor.secrets_dir/TENANT/HOST/FILE.",
)
@click.option("--batch-max", type=int, help="The most events per request, 1 to 1,000.  [default: 100]")
@remote_options
def put(session: CommandContext, name: str, to: str, headers: tuple[str, ...], secrets: tuple[str, ...], **fields: Any) -> None:
    """Create or replace a sink, a webhook for job events.

    The cluster posts the tenant's events to the sink's URL. A new sink receives events from now on. A replaced sink keeps its
    position in the feed.

    \b
    Example:
      wheelsched sinks put warehouse https://etl.example.com/in --secret-header Authorization=etl-token
    """
    sent = join_headers(map(_pair, headers), map(_pair, secrets))
    found = session.remote.call_json(session.client.sinks.put, name, to, headers=sent, **fields)
    session.output.result(found)
    session.output.table(_COLUMNS, [_cells(found)])


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise click.UsageError("write a header as NAME=VALUE")
    return name, value


@sinks.command()
@click.argument("name")
@remote_options
def get(session: CommandContext, name: str) -> None:
    """Show a sink, and how far behind it is.

    \b
    Example:
      wheelsched sinks get oncall
    """
    session.output.document(session.remote.call_json(session.client.sinks.get, name))


@sinks.command("list")
@remote_options
def list_(session: CommandContext) -> None:
    """List sinks.

    \b
    Example:
      wheelsched sinks list
    """
    found = list(session.remote.listed(session.client.sinks.list, key="sinks", limit=None))
    session.output.listing("sinks", found, _COLUMNS, map(_cells, found))


def _cells(sink: dict[str, Any]) -> tuple[object, ...]:
    return sink["name"], sink["url"], ",".join(sink["types"] or ["all"]), sink["lag_s"], sink["missed_until"], short(sink["last_error"])


@sinks.command()
@click.argument("name")
@remote_options
def delete(session: CommandContext, name: str) -> None:
    """Delete a sink and drop its undelivered events.

    \b
    Example:
      wheelsched sinks delete oncall
    """
    session.remote.call_sdk(session.client.sinks.delete, name)
    session.output.result({"deleted": name}, f"deleted sink {name}")
