"""`manage.py wheelsched`: run a worker, or look after the outbox."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from wheelsched.core.errors import WheelschedError
from wheelsched.django.conf import get_outbox_databases
from wheelsched.django.outbox import count_waiting, get_outbox
from wheelsched.django.worker import APP_NAME, OUTBOXES_NAME
from wheelsched.worker.command import run_worker
from wheelsched.worker.options import UsageError, WorkerOptions, add_arguments

# A running relay takes a row within a second, and the row of a relay that has died within its lease.
_OVERDUE_S: Final = 60


class Command(BaseCommand):
    help = "Run the project's wheelsched worker, or list the outbox rows that the server has rejected."
    # The checks import the views, and with them the tasks. A syntax error there would end the process that is meant to reload them.
    requires_system_checks = ()

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> Any:
        return super().create_parser(prog_name, subcommand, allow_abbrev=False, **options)

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        commands = parser.add_subparsers(dest="command", required=True)
        worker = commands.add_parser("worker", help="Run the handlers in each application's tasks.py, and relay the outbox.")
        add_arguments(worker)
        worker.add_argument("--noreload", action="store_false", dest="reload", default=None, help="Do not reload, even if DEBUG is on.")
        worker.add_argument("--no-outbox", action="store_true", help="Leave the outbox to other workers.")
        outbox = commands.add_parser(
            "outbox", help="List the first 100 rejected rows of the outbox, and warn of rows that are not relayed."
        )
        outbox.add_argument("--retry", action="store_true", help="Let the relay try all rejected rows again.")
        for command in (worker, outbox):
            # Django has applied these before the command runs. Its own parser accepts them only before the subcommand.
            command.add_argument("--settings", default=argparse.SUPPRESS, help="The Python path of the settings module.")
            command.add_argument("--pythonpath", default=argparse.SUPPRESS, help="A directory to add to the Python path.")

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            if options["command"] == "worker":
                self._run_worker(options)
            else:
                self._show_outbox(retry=options["retry"])
        except (UsageError, ImproperlyConfigured) as error:
            raise CommandError(str(error), returncode=2) from error
        except WheelschedError as error:
            raise CommandError(f"{error.title}: {error.detail}") from error

    def _run_worker(self, parsed: dict[str, Any]) -> None:
        options = WorkerOptions.of(parsed)
        options = replace(
            options,
            reload=settings.DEBUG if parsed["reload"] is None else options.reload,
            outboxes=(*options.outboxes, *(() if parsed["no_outbox"] else (OUTBOXES_NAME,))),
            # Every project has the same MODULE:APP, and must not own the schedules of the others.
            app_name=options.app_name or (settings.SETTINGS_MODULE or "django").partition(".")[0],
        )
        if run_worker(APP_NAME, options, say=self._say).has_failed:
            raise CommandError("the code cannot run some stored schedules; change or delete them, or restore their functions")

    def _show_outbox(self, *, retry: bool) -> None:
        for alias in get_outbox_databases():
            outbox = get_outbox(alias)
            if retry:
                self._say(f"{alias}: rows to retry: {outbox.retry_rejected()}")
                continue
            rows = outbox.rejected()
            for row in rows:
                self._say(f"{alias}: row {row.id}: {row.error!r}")
            if not rows:
                self._say(f"{alias}: no rejected rows")
            if count := count_waiting(alias, longer_than_s=_OVERDUE_S):
                remedy = "run a worker without --no-outbox, or look for outbox_relay_failed in its log"
                self.stderr.write(f"{alias}: rows that have waited for more than {_OVERDUE_S} s: {count}; {remedy}")

    def _say(self, text: str) -> None:
        self.stdout.write(text)
        self.stdout.flush()
