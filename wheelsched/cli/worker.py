"""`wheelsched worker`: the SDK's worker loop as a command."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

import click

from wheelsched import tracing
from wheelsched.cli.errors import OK, USAGE, CommandFailed
from wheelsched.cli.options import access_options, json_option
from wheelsched.cli.output import Output
from wheelsched.client.access import AccessOptions
from wheelsched.core.addresses import DEFAULT_URL, URL_VARIABLE
from wheelsched.runtime.logs import setup_logs

if TYPE_CHECKING:
    from wheelsched.worker import App


@click.command()
@click.argument("application", metavar="MODULE:APP")
@click.option(
    "--url",
    help="The node's URL, or several separated by commas. Overrides the application's URL, which overrides "
    f"WHEELSCHED_URL.  [default: {DEFAULT_URL}]",
)
@access_options
@click.option(
    "--log-level",
    type=click.Choice(("debug", "info", "warning", "error")),
    default="info",
    show_default=True,
    help="The minimum level to log.",
)
@click.option("--log-format", type=click.Choice(("text", "json")), default="text", show_default=True, help="The log format (stderr).")
@json_option
def worker(output: Output, application: str, url: str | None, access: AccessOptions, log_level: str, log_format: str) -> int:
    """Run an application's handlers.

    APP is a `wheelsched.worker.App`. The current directory is searched first for MODULE. On Ctrl-C or SIGTERM, running handlers may finish.

    \b
    Example:
      wheelsched worker shop.tasks:app
      wheelsched worker shop.tasks:app --url http://127.0.0.1:9000 --log-format json
    """
    if application.count(":") != 1 or not all(application.split(":")):
        raise click.UsageError(f"{application!r} is not MODULE:APP, such as shop.tasks:app")
    setup_logs(level=log_level, format=log_format)
    if url is not None:
        # For the clients that handlers make to create further jobs.
        os.environ[URL_VARIABLE] = url
    os.environ.update({f"WHEELSCHED_{name.upper()}": str(value) for name, value in access.items()})
    app = _load(application)
    tracing.start_export("wheelsched-worker")
    if not app.queues:
        raise CommandFailed(f"{application} has no handlers; register one with @app.task(queue)", exit_code=USAGE, code="usage")
    output.say(f"working on {', '.join(app.queues)}; press Ctrl-C to stop gracefully, twice to force")
    try:
        app.run(url=url, **access)
    except ValueError as error:  # of the settings; what goes wrong at work comes in a group
        raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error
    if output.as_json:
        output.document({"application": application, "queues": list(app.queues)})
    return OK


def _load(application: str) -> App:
    from wheelsched.worker import load_app

    # As `python -m` has it; an installed command starts with its own folder there.
    sys.path.insert(0, os.getcwd())
    module = application.partition(":")[0]
    try:
        return load_app(application)
    except ValueError as error:
        raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise  # one that the application wants
        told = f"cannot find the module {error.name} in {os.getcwd()} or on the Python path"
        raise CommandFailed(told, exit_code=USAGE, code="usage") from error
