"""`wheelsched worker`: the SDK's worker command, with click's help and the command line's exit codes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

import click

from wheelsched.cli.shared.errors import FAILURE, OK, USAGE, CommandFailed
from wheelsched.cli.shared.executable import require_python_package
from wheelsched.cli.shared.options import F, ParamType, json_option
from wheelsched.cli.shared.output import Output
from wheelsched.worker.command import run_worker
from wheelsched.worker.options import OPTIONS, Option, UsageError, WorkerOptions
from wheelsched.worker.tasks.schedules import Synced


class _Parsed(ParamType[Any]):
    """A click parameter type that wraps one of the SDK's option parsers."""

    name = "text"

    def __init__(self, parse: Callable[[str], Any]) -> None:
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def worker_options(command: F, options: Sequence[Option] = OPTIONS) -> F:
    for option in reversed(options):
        how: dict[str, Any]
        if option.is_flag:
            how = {"is_flag": True}
        elif option.choices:
            how = {"type": click.Choice(option.choices)}
        else:
            how = {"type": _Parsed(option.parse), "metavar": option.metavar, "multiple": option.multiple}
        command = click.option(*option.flags, option.name, help=option.help, **how)(command)
    return command


def _fields_of(synced: Synced) -> dict[str, Any]:
    """Return a deploy step's result. The fields for problems are present only if there are any."""
    return {name: value for name, value in asdict(synced).items() if value or name not in ("unowned", "broken")}


@click.command()
@click.argument("application", metavar="[MODULE:APP]", required=False)
@worker_options
@json_option
def worker(output: Output, application: str | None, **options: Any) -> int:
    """Run an application's handlers.

    APP is a `wheelsched.worker.App`. The current directory is searched first for MODULE. On Ctrl-C or SIGTERM, running handlers may finish.
    Without MODULE:APP, the command only relays --outbox.

    \b
    Example:
      wheelsched worker shop.tasks:app --reload
      wheelsched worker shop.tasks:app --queues mail,pdf --slots 20 --monitor 8081 --log-format json
      wheelsched worker shop.tasks:app --schedules prune
      wheelsched worker --outbox postgresql://shop@db/shop
    """
    if application is None or not application.startswith("wheelsched."):  # The executable contains the demo's application.
        require_python_package("worker")
    try:
        summary = run_worker(application, WorkerOptions.of(options), say=output.say)
    except UsageError as error:
        raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error
    if output.as_json:
        done = {"queues": list(summary.queues)} if summary.schedules is None else {"schedules": _fields_of(summary.schedules)}
        output.document({"application": application, **done})
    return FAILURE if summary.has_failed else OK
