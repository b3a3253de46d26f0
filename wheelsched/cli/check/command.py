"""The options and steps of `wheelsched check`."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from wheelsched.cli.check.clearing import hold_unproven
from wheelsched.cli.check.details import FailureDetailReader
from wheelsched.cli.check.findings import UNAVAILABLE, CheckFindings
from wheelsched.cli.check.news import CheckNews, CheckState, forget_ignored, record, take_news
from wheelsched.cli.check.reading import CheckSelection, read_findings
from wheelsched.cli.check.repairs import apply_repairs
from wheelsched.cli.check.report import CheckReport
from wheelsched.cli.check.sending import NoticeDestination, OutgoingNotice, read_destinations, send_all
from wheelsched.cli.check.state_file import locked_state, new_state, save_state
from wheelsched.cli.shared.errors import FAILURE, OK, UNDELIVERED, UNREACHABLE, CommandFailed
from wheelsched.cli.shared.options import DURATION, CommandContext, remote_options
from wheelsched.cli.shared.output import Output
from wheelsched.core.data_dirs import read_console_url
from wheelsched.core.schemas.base import check_name

CONFIRM_S: Final = 60.0
_REQUEST_S_MAX: Final = 15.0
_STDOUT: Final = "stdout"  # the name of its ledger
_FILE: Final = click.Path(dir_okay=False, path_type=Path)
# It has the type of a real report, because some services open no alert for a milder one, although they seem to accept it.
_TEST_NOTICE: Final = OutgoingNotice("wheelsched: test message", "wheelsched check can send its reports here.", "failure")


@click.command(epilog="Exit codes: 0 all is well, 1 something is wrong, 2 usage error, 5 no node is available, 6 the check itself failed.")
@click.argument("queues", nargs=-1, metavar="[QUEUE]...")
@click.option("--since", "since_s", type=DURATION, default="1h", show_default=True, help="How far to look back if there is no state.")
@click.option(
    "--overdue",
    "overdue_s",
    type=DURATION,
    default="1h",
    show_default=True,
    help="Report any work that has waited or failed for this long. With 0, report busy queues instead, as soon as they are late.",
)
@click.option("--state", "state_path", type=_FILE, help="Remember in this file what was reported, and report only what is new.")
@click.option("--repeat", "repeat_s", type=DURATION, default="6h", show_default=True, help="With --state, when to report something again.")
@click.option("--notify-file", type=_FILE, help="Send the report to the Apprise URL on each line of this file.")
@click.option("--test", "is_test", is_flag=True, help="Only send a test message to those URLs.")
@click.option("--ignore", multiple=True, metavar="NAME", help="Leave out a schedule, task, callback host or problem code; may be repeated.")
@click.option("--no-logs", is_flag=True, help="Leave out logs and commands. Errors and schedule names, which may quote them, stay.")
@click.option("--all-tenants", is_flag=True, help="Cover the whole cluster. This needs a cluster token.")
@click.option(
    "--confirm",
    "confirm_s",
    type=DURATION,
    help="How long to wait for a problem that a restart may explain.  [default: 1m with --state or --notify-file, otherwise 0]",
)
@click.option("--console-url", metavar="URL", help="The address for links to the console, if it is not that of --url.")
@remote_options
def check(
    session: CommandContext,
    queues: tuple[str, ...],
    since_s: float,
    overdue_s: float,
    ignore: tuple[str, ...],
    all_tenants: bool,
    notify_file: Path | None,
    is_test: bool,
    **options: Any,
) -> int:
    """Report failed jobs, missed runs and current problems. Print nothing if all is well.

    \b
    Example:
      wheelsched check --since 12h
      wheelsched check shop --state check.json --notify-file urls
      wheelsched check --notify-file urls --test
    """
    if all_tenants and queues:
        raise click.UsageError("a queue belongs to one tenant, so it cannot be combined with --all-tenants")
    if is_test and notify_file is None:
        raise click.UsageError("--test needs --notify-file")
    if (state := options["state_path"]) and state.exists() and (not state.is_file() or _is_same_file(state, notify_file)):
        raise click.UsageError(f"--state would replace {state}; give it a file of its own")
    if options["console_url"] and not options["console_url"].startswith(("http://", "https://")):
        raise click.UsageError("--console-url must begin with http:// or https://")
    for queue in queues:
        check_name(queue, "QUEUE", "queue")
    try:
        destinations = read_destinations(notify_file) if notify_file else []
        if is_test:
            return _send_test(session.output, destinations)
        selection = CheckSelection(
            tuple(dict.fromkeys(queues)), all_tenants, frozenset(ignore), round(since_s * 1000), round(overdue_s * 1000)
        )
        return _run(session, selection, destinations, **options)
    except CommandFailed:
        raise
    except Exception:
        # Python would exit with 1, which a timer takes for a delivered report.
        traceback.print_exc()
        return UNDELIVERED


def _is_same_file(one: Path, other: Path | None) -> bool:
    return other is not None and one.resolve() == other.resolve()


def _send_test(output: Output, destinations: Sequence[NoticeDestination]) -> int:
    sent = len(send_all(dict.fromkeys(destinations, _TEST_NOTICE)))
    output.result({"sent": sent, "failed": len(destinations) - sent}, f"test messages sent: {sent} of {len(destinations)}")
    return OK if sent == len(destinations) else UNDELIVERED


def _run(
    session: CommandContext,
    selection: CheckSelection,
    destinations: Sequence[NoticeDestination],
    *,
    state_path: Path | None,
    repeat_s: float,
    confirm_s: float | None,
    no_logs: bool,
    console_url: str | None,
) -> int:
    if confirm_s is None:
        confirm_s = CONFIRM_S if state_path or destinations else 0
    remote = session.remote.with_timeout(timeout_s=_REQUEST_S_MAX, waits_for_node=False)  # A stand-in would hide a stopped worker.
    with remote.client, locked_state(state_path) if state_path else nullcontext(new_state()) as state:
        found = read_findings(remote, selection, state, confirm_s)
        is_available = not found.has_problem(UNAVAILABLE)
        console_url = console_url or read_console_url([remote.url]) or remote.url
        details = FailureDetailReader(remote, console_url, with_logs=not no_logs, is_available=is_available)
        secrets = [remote.token, *(each.url for each in destinations if each.is_valid)]
        names = {each: each.identity(state.salt) for each in destinations}
        state = record(forget_ignored(state, selection.ignored), found, [_STDOUT, *names.values()], selection.since_ms)
        state, found = hold_unproven(state, found)
        if is_available:
            state = apply_repairs(remote, state, found, selection.ignored)
        state, code = _deliver(
            state, found, round(repeat_s * 1000), session.output, names, lambda news: CheckReport(news, details.read(news), secrets)
        )
        if state_path:
            save_state(state_path, state)
    return code


def _deliver(
    state: CheckState,
    found: CheckFindings,
    repeat_ms: int,
    output: Output,
    names: dict[NoticeDestination, str],
    report_of: Callable[[CheckNews], CheckReport],
) -> tuple[CheckState, int]:
    """Print and send what is due. Return the state, in which only what was delivered counts as sent, and the exit code."""
    ledgers, notices = {}, {}
    for destination, name in names.items():
        news, ledgers[name] = take_news(state.ledgers[name], found, repeat_ms)
        if news:
            report = report_of(news)
            body = report.message(destination.body_bytes_max(report.title))
            notices[destination] = OutgoingNotice(report.title, body, "success" if news.is_all_clear else "failure")
    failed = {names[destination] for destination in notices.keys() - send_all(notices)}
    news, ledgers[_STDOUT] = take_news(state.ledgers[_STDOUT], found, repeat_ms)
    report = report_of(news)
    output.result(report.document, *report.lines())
    if not output.is_read:
        failed.add(_STDOUT)
    state = replace(state, ledgers=state.ledgers | {name: ledger for name, ledger in ledgers.items() if name not in failed})
    if failed or not all(destination.is_valid for destination in names):
        return state, UNDELIVERED
    if found.has_problem(UNAVAILABLE):
        return state, UNREACHABLE
    return state, FAILURE if found.problems or found.failures or news.failures or news.problems else OK
