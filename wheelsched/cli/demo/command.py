"""The `wheelsched demo` command: choose a scenario, run it and print its report."""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click

from wheelsched.cli.demo.cluster import ClusterDemo
from wheelsched.cli.demo.cron import run_cron_demo
from wheelsched.cli.demo.region import RegionDemo
from wheelsched.cli.demo.report import DemoResults, draw_lateness, print_report
from wheelsched.cli.demo.runner import Demo
from wheelsched.cli.shared.errors import FAILURE, OK, CommandFailed, reject_on_windows, require_rocksdict
from wheelsched.cli.shared.executable import require_python_package
from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output, console

_FAST: Final = 0.3


@click.command()
@click.option(
    "--output-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("demo-output"),
    show_default=True,
    help="The directory for the chart, logs and data.",
)
@click.option("--cluster", "is_cluster", is_flag=True, help="Run three nodes, and kill the one that leads the most groups.")
@click.option("--region", "is_region", is_flag=True, help="Add three standby nodes, kill all active nodes, and promote the others.")
@click.option("--celery", "is_celery", is_flag=True, help="Run delayed Celery tasks, and kill the node and the worker. Needs Celery.")
@click.option("--cron", "is_cron", is_flag=True, help="Run a crontab on two workers, and kill one in the middle of a command.")
@click.option("--fast", is_flag=True, help="Run in about 15 seconds.")
@click.option("--keep", is_flag=True, help="Keep the data and logs even if the demo succeeds.")
@click.option("--watch", is_flag=True, help="Keep the node running until Ctrl-C, so you can explore its console.")
@json_option
def demo(
    output: Output, output_dir: Path, is_cluster: bool, is_region: bool, is_celery: bool, is_cron: bool, fast: bool, keep: bool, watch: bool
) -> int:
    """Run jobs, kill -9 the node midway, and check that none is lost.

    This takes about a minute.

    \b
    Example:
      wheelsched demo
      wheelsched demo --cluster --watch
      wheelsched demo --region
      wheelsched demo --output-dir /tmp/demo --json
    """
    if is_cluster and is_region:
        raise click.UsageError("--cluster and --region are different demos; choose one")
    if is_celery and (is_cluster or is_region or watch):
        raise click.UsageError("--celery cannot be combined with --cluster, --region or --watch")
    if is_cron and (is_cluster or is_region or is_celery or watch):
        raise click.UsageError("--cron cannot be combined with --cluster, --region, --celery or --watch")
    if is_cluster or is_region or is_cron:
        reject_on_windows("this demo")
    require_rocksdict()
    if is_celery:
        require_python_package("demo --celery")
    if is_celery and find_spec("celery") is None:
        raise CommandFailed("this demo needs Celery; run pip install celery")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # otherwise the nodes would outlive the demo
    output_dir.mkdir(parents=True, exist_ok=True)
    data = Path(tempfile.mkdtemp(prefix="run-", dir=output_dir)).absolute()
    if is_celery:
        from wheelsched.cli.demo.celery_broker import run_celery_demo  # It imports Celery, which is optional.

        return _run_scenario(run_celery_demo, data, output, pace=_FAST if fast else 1.0, keep=keep)
    if is_cron:
        return _run_scenario(run_cron_demo, data, output, pace=_FAST if fast else 1.0, keep=keep)
    show = (RegionDemo if is_region else ClusterDemo if is_cluster else Demo)(data, output, pace=_FAST if fast else 1.0)
    try:
        with show.run() as account:
            _report(account, output, output_dir / "lateness.png")
            if watch:
                _wait_for_interrupt(output, f"console: {show.console_url}; Ctrl-C ends the demo")
            else:
                output.say(f"the console was at {show.console_url}; use --watch (or `make demo DEMO=watch`) to keep it running")
    except BaseException:
        click.echo(f"logs and data are kept in {data}", err=True)
        raise
    if account.good and not keep:
        shutil.rmtree(data, ignore_errors=True)
    return OK if account.good else FAILURE


def _run_scenario(run: Callable[..., bool], data: Path, output: Output, *, pace: float, keep: bool) -> int:
    is_good = False
    try:
        is_good = run(data, output, pace=pace)
    finally:
        if is_good and not keep:
            shutil.rmtree(data, ignore_errors=True)
        else:
            click.echo(f"logs and data are kept in {data}", err=True)
    return OK if is_good else FAILURE


def _report(account: DemoResults, output: Output, picture: Path) -> None:
    if output.as_json:
        output.document(account.document())
    else:
        print_report(account, console())
    drawn = draw_lateness(account, picture)
    output.say(f"chart: {picture}" if drawn else "no chart: it needs the Python package with matplotlib (pip install matplotlib)")


def _wait_for_interrupt(output: Output, words: str) -> None:
    with suppress(KeyboardInterrupt):
        output.say(words)
        sys.stdout.flush()
        threading.Event().wait()
