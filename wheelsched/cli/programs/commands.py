"""`wheelsched exec` and `wheelsched crontab`: workers that run programs, and need no Python code."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args

import click

from wheelsched.cli.importing.commands import check_name, check_prefix, print_plan
from wheelsched.cli.importing.common import check_zone
from wheelsched.cli.shared.errors import OK, USAGE, CommandFailed
from wheelsched.cli.shared.options import F, json_option
from wheelsched.cli.shared.output import Output
from wheelsched.cli.worker import worker_options
from wheelsched.client.transport import urls_of
from wheelsched.commands.exec_app import exec_app
from wheelsched.commands.reload_signals import ReloadRequest, catching_reload_signals
from wheelsched.core.data_dirs import data_dir_of
from wheelsched.core.limits import LEASE_S_MAX, LEASE_S_MIN
from wheelsched.core.schemas.enums import OverlapPolicy
from wheelsched.core.urls import DEFAULT_URL
from wheelsched.worker.command import own_node_for, run_worker
from wheelsched.worker.handover import Command
from wheelsched.worker.host.init_process import become_init
from wheelsched.worker.options import OPTIONS, WorkerOptions

_UNCHANGED_OPTIONS: Final = ("data_dir", "token_file", "tenant", "ca_file", "cert_file", "monitor", "log_format")


def _shared_options(*, slots: int, grace: str) -> Callable[[F], F]:
    """Add those of the worker's options that apply to commands."""
    helps = {option.name: option.help for option in OPTIONS if option.name in _UNCHANGED_OPTIONS} | {
        "url": f"The node's URL, or several separated by commas.  [env var: WHEELSCHED_URL; default: {DEFAULT_URL}]",
        "slots": f"How many commands run at once.  [default: {slots}]",
        "grace_s": f"How long commands may take to finish at shutdown.  [default: {grace}]",
        "log_level": "The minimum level to log. The commands' output has the level info.  [default: info]",
        "job_logs": "Which attempts send their command's output to the node.  [default: always]",
    }
    options = [replace(option, help=helps[option.name]) for option in OPTIONS if option.name in helps]
    lease_range = click.FloatRange(LEASE_S_MIN, LEASE_S_MAX)
    lease = click.option("--lease-s", type=lease_range, hidden=True, help="Sets a lease that does not grow, for the demo and tests.")
    return lambda command: worker_options(lease(command), options)


@contextmanager
def _running_worker() -> Iterator[ReloadRequest]:
    """Catch the reload signal, and report a bad option, file or program as a usage error."""
    if os.getpid() == 1:  # `run_worker` would do this only after the crontab has been read and printed.
        become_init(Command().arguments)
    try:
        with catching_reload_signals() as reload:
            yield reload
    except ValueError as error:
        raise CommandFailed(str(error), exit_code=USAGE, code="usage") from error


@click.command("exec")
@click.argument("queue", callback=check_name)
@click.argument("command", nargs=-1, required=True, metavar="-- PROGRAM [ARG]...")
@click.option(
    "--fatal-exit", type=click.IntRange(1, 255), multiple=True, metavar="CODE", help="Do not retry after this exit code; may be repeated."
)
@_shared_options(slots=1, grace="30s")
@json_option
def exec_program(
    output: Output, queue: str, command: tuple[str, ...], fatal_exit: tuple[int, ...], lease_s: float | None, **options: Any
) -> int:
    """Run a program for each job in QUEUE.

    The program starts without a shell, and gets the job's payload on standard input. Exit code 0 is success, and any other failure is
    retried. Its output becomes the job's log. See docs/switch/crontab.md.

    \b
    Example:
      wheelsched exec thumbnails -- ./resize.sh 200x200
      wheelsched exec mail --slots 8 --fatal-exit 65 -- php send.php
    """
    with _running_worker():
        run_worker(exec_app(queue, command, fatal_exits=fatal_exit, lease_s=lease_s), WorkerOptions.of(options), say=output.say)
    output.result({"queues": [queue]})
    return OK


@click.command()
@click.argument("queue", callback=check_name)
@click.argument("path", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--prefix", default="", callback=check_prefix, help="A prefix for every schedule's name. Use the same on every machine.")
@click.option("--zone", callback=check_zone, help="The time zone to use if the file specifies none.  [default: the machine's]")
@click.option(
    "--system/--user-format", "system", default=None, help="Whether entries have a user column, as in /etc/crontab. Detected by default."
)
@click.option("--overlap", type=click.Choice(get_args(OverlapPolicy)), help="What to do if the last run is unfinished.  [default: allow]")
@click.option("--shadow", is_flag=True, help="Record what would have run, without running it.")
@_shared_options(slots=100, grace="no limit")
@json_option
def crontab(output: Output, queue: str, path: Path, zone: str | None, lease_s: float | None, **options: Any) -> int:
    """Store a crontab's schedules, and run its commands.

    Start this with the same QUEUE and FILE on several machines, and each occurrence runs on one of them. Give each crontab its own queue.
    Edits of FILE apply within seconds, unless it has a bad line. A failed or interrupted command becomes a dead letter, and is not
    repeated. See docs/switch/crontab.md.

    \b
    Example:
      crontab -l > shop.cron
      wheelsched crontab shop shop.cron --overlap forbid
      wheelsched crontab backups /etc/wheelsched/backups.cron --system --overlap forbid
    """
    # `exec` starts faster without the importers.
    from wheelsched.commands.crontab_app import crontab_app
    from wheelsched.commands.crontab_file import CrontabFile
    from wheelsched.commands.crontab_table import plan_with_pauses
    from wheelsched.commands.machine_zone import machine_zone
    from wheelsched.cron import ZoneData

    with _running_worker() as reload, ExitStack() as stack:
        reading = {name: options.pop(name) for name in ("prefix", "system", "overlap", "shadow")}
        file = CrontabFile(path=path, queue=queue, zone=zone or machine_zone(ZoneData.of_package()), **reading)
        first = file.parse(file.read())
        output.say(f"reading {path} in the time zone {file.zone}")
        worker = WorkerOptions.of(options)
        urls = urls_of(worker.url)
        if first.has_bad_lines and data_dir_of(urls) is not None:
            print_plan(output, first.plan)  # No node is started for a file that will not run.
        else:
            stack.enter_context(own_node_for(worker, urls))  # The table shows which lines are paused.
            print_plan(output, asyncio.run(plan_with_pauses(file, first, worker)))
        problems = [str(problem) for problem in first.plan.problems]
        output.result({"queues": [queue], "zone": file.zone, "schedules": list(first.entries), "problems": problems})
        if first.has_bad_lines:
            raise CommandFailed(f"{path} has a bad line, so none of its lines will run; correct it, or comment it out")
        if file.shadow:
            output.say("this is a shadow trial: the runs are recorded, and no command starts")
        run_worker(crontab_app(file, first, lease_s=lease_s, reload=reload), worker, say=output.say)
    return OK
