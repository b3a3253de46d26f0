"""The command tree and the CLI's entry point.

A command's module is imported only when the command runs or shows its help, so `wheelsched jobs get` does not load RocksDB.
"""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import click
from click.shell_completion import CompletionItem

import wheelsched
from wheelsched.cli.shared.errors import FAILURE, reject_on_windows, run_and_report
from wheelsched.cli.shared.output import Output
from wheelsched.core.platforms import use_utf8_output
from wheelsched.core.private_files import make_private_if_empty, private_umask

# heading -> name -> (module, attribute, one line of help)
_GROUPS: Final = {
    "Run": {
        "dev": ("processes.serve", "dev", "Run a single node for development."),
        "serve": ("processes.serve", "serve", "Run a node from a configuration file."),
        "worker": ("worker", "worker", "Run an application's handlers."),
        "exec": ("programs.commands", "exec_program", "Run a program for each job in a queue."),
        "crontab": ("programs.commands", "crontab", "Run a crontab on any number of machines."),
        "demo": ("demo.command", "demo", "Run jobs, kill the node midway, and check that none is lost."),
    },
    "Jobs": {
        "jobs": ("jobs.command", "jobs", "Create, inspect and change jobs."),
        "schedules": ("schedules.command", "schedules", "Manage recurring jobs."),
        "queues": ("queues", "queues", "Inspect, configure, pause and resume queues."),
        "dead-letters": ("jobs.dead_letters", "dead_letters", "List, retry and discard jobs that failed permanently."),
        "blobs": ("blobs", "blobs", "Upload and download large payloads."),
        "targets": ("callbacks", "targets", "Inspect and reset callback circuit breakers."),
        "import": ("importing.commands", "imports", "Import schedules from another scheduler."),
    },
    "Monitor": {
        "top": ("top", "top", "Show queues and their problems, live."),
        "check": ("check.command", "check", "Report failures and problems, also by mail or chat."),
        "workers": ("workers", "workers", "List the workers that were seen recently."),
        "tasks": ("tasks", "tasks", "Show each task's successes, failures and durations."),
        "forecast": ("forecast", "forecast", "Show the upcoming minutes with the most jobs due."),
        "events": ("events", "events", "Show or follow job events."),
        "sinks": ("events", "sinks", "Manage webhooks that receive job events."),
    },
    "Access": {
        "tenants": ("tenants", "tenants", "Manage tenants and their limits."),
        "tokens": ("tokens", "tokens", "Manage API tokens."),
        "signing-secrets": ("callbacks", "signing_secrets", "Manage the secrets that sign callbacks."),
        "audit": ("audit", "audit", "Show the audit log."),
    },
    "Cluster and backups": {
        "cluster": ("cluster.command", "cluster", "Inspect a cluster, and add or remove nodes."),
        "backup": ("backups.backup", "backup", "Back up a running node or cluster."),
        "backups": ("backups.continuous_backups", "backups", "Inspect continuous backups."),
        "verify": ("backups.backup", "verify", "Verify a backup, offline."),
        "restore": ("backups.backup", "restore", "Restore a backup into a new cluster."),
    },
    "Set up": {
        "config": ("config", "config", "Check a configuration file, or list all settings."),
        "doctor": ("doctor", "doctor", "Check that this machine is ready to run a node."),
        "completion": ("completion", "completion", "Print the completion script for bash, zsh or fish."),
        "version": ("version", "version", "Print the version."),
    },
}
COMMANDS: Final = {name: command for commands in _GROUPS.values() for name, command in commands.items()}
_POSIX_COMMANDS: Final = ("serve", "restore", "exec", "crontab")
# These keep the caller's umask, because the files are those of the user's own programs. The demo keeps its data in a private directory.
_COMMANDS_WITH_OWN_UMASK: Final = ("worker", "exec", "crontab", "demo")
# The output of these has job data or secrets, so a file that it is redirected to becomes private.
_COMMANDS_WITH_PRIVATE_OUTPUT: Final = (*_GROUPS["Jobs"], "events", "sinks", "tokens", "signing-secrets")


class _LazyGroup(click.Group):
    """A group that imports each command from `COMMANDS` on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        if cmd_name in _POSIX_COMMANDS:
            reject_on_windows(f"`wheelsched {cmd_name}`")
        module, attribute, _ = COMMANDS[cmd_name]
        command = getattr(importlib.import_module(f"wheelsched.cli.{module}"), attribute)
        assert isinstance(command, click.Command)
        if ctx.resilient_parsing:  # shell completion is in progress
            from wheelsched.cli.completion import offer_names

            offer_names(command)
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        commands = [CompletionItem(name, help=text) for name, (_, _, text) in COMMANDS.items() if name.startswith(incomplete)]
        return commands or super().shell_complete(ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            width = max(map(len, COMMANDS))  # All groups share one column.
            for number, (heading, commands) in enumerate(_GROUPS.items()):
                if number:
                    formatter.write_paragraph()
                formatter.write_heading(heading)
                with formatter.indentation():
                    formatter.write_dl([(name.ljust(width), text) for name, (_, _, text) in commands.items()])


@click.group(
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog="Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 conflict, 5 unreachable or unavailable, "
    "6 report not delivered or check failed (check), 70 storage failure (dev, serve), 124 timed out (jobs wait), 130 interrupted.",
)
@click.version_option(wheelsched.__version__, message="wheelsched %(version)s")
def cli() -> None:
    """wheelsched: a durable job scheduler.

    \b
    Example:
      wheelsched dev                                     start a node
      wheelsched jobs create letters --delay 10m --payload '{"to": "ada"}'
      wheelsched worker shop.tasks:app                   run the handlers
    """
    context = click.get_current_context()
    if context.invoked_subcommand not in _COMMANDS_WITH_OWN_UMASK:
        context.with_resource(private_umask())
    if context.invoked_subcommand in _COMMANDS_WITH_PRIVATE_OUTPUT and sys.stdout is not None:
        with suppress(io.UnsupportedOperation):  # a stream in memory has no descriptor
            make_private_if_empty(sys.stdout.fileno())


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the CLI, and exit with one of the codes in `errors.py`."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    use_utf8_output()
    for stream in (sys.stdout, sys.stderr):
        # Payloads and errors may contain text that cannot be encoded, such as a lone surrogate. Print an escape instead of a traceback.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    code = run_and_report(lambda: _invoke(given), as_json="--json" in given)
    # Flush here, because the interpreter would print an error at exit if the reader (`| head`) has closed the pipe.
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(code if Output.is_complete else code or FAILURE)


def _invoke(arguments: list[str]) -> Any:
    return cli.main(arguments, prog_name="wheelsched", standalone_mode=False)
