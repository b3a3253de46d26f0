"""`wheelsched completion`: print the shell completion script, and complete queue and schedule names from a node."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any, Final

import click
from click.shell_completion import CompletionItem, get_completion_class

from wheelsched.cli.shared.node_client import NodeConnection, choose_url
from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output
from wheelsched.client.access import AccessOptions

# How long completion waits for the node. It is short, because the user is waiting at the prompt.
PATIENCE_S: Final = 0.3


@click.command()
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
@json_option
def completion(output: Output, shell: str) -> None:
    """Print the shell completion script.

    It completes commands, options, and the names of queues and schedules.

    Add `eval "$(wheelsched completion bash)"` to ~/.bashrc (bash 4.4 or later), or the same with zsh to ~/.zshrc.

    \b
    Example:
      wheelsched completion fish > ~/.config/fish/completions/wheelsched.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None
    script = kind(click.get_current_context().find_root().command, {}, "wheelsched", "_WHEELSCHED_COMPLETE").source()
    if output.as_json:
        output.document({"shell": shell, "script": script})
    else:
        click.echo(script)


def offer_names(command: click.Command, *, within: str | None = None) -> None:
    """Enable shell completion of queue and schedule names for the parameters of `command` and of its subcommands.

    `within` is the name of the parent command. Under `schedules`, a parameter called `name` or `names` means a schedule.
    """
    for parameter in command.params:
        if parameter.name in ("queue", "queues"):
            parameter.type = _Name("queues")
        elif parameter.name == "schedule" or (within == "schedules" and parameter.name in ("name", "names")):
            parameter.type = _Name("schedules")
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            offer_names(inner, within=command.name)


class _Name(click.types.StringParamType):
    """A string parameter whose completions are queue or schedule names fetched from the node."""

    def __init__(self, listing: str) -> None:
        self._listing = listing

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        names: list[str] = []
        # Use a thread, because a socket timeout would not limit a DNS lookup or attempts on several nodes.
        asking = threading.Thread(target=lambda: names.extend(self._ask(ctx.params, incomplete)), daemon=True)
        asking.start()
        asking.join(PATIENCE_S)
        return [CompletionItem(name) for name in names]

    def _ask(self, options: dict[str, Any], prefix: str) -> list[str]:
        with suppress(Exception):  # an error message would appear in the middle of the user's command line
            access: Any = {name: options[name] for name in AccessOptions.__annotations__ if options.get(name)}
            url = choose_url(options.get("url"), options.get("data_dir"))
            page = NodeConnection(url, access, retries=0, waits_for_node=False).get(f"/v1/{self._listing}", {"prefix": prefix or None})
            return [item["name"] for item in page[self._listing]]
        return []
