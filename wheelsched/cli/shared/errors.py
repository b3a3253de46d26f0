"""The CLI's exit codes, and how failures are reported.

| code | meaning |
| --- | --- |
| 0 | success |
| 1 | any other failure: the node rejected the request, a check failed, or something was lost |
| 2 | usage: invalid options, arguments or settings |
| 3 | not found: no such job or queue |
| 4 | conflict: the resource's state does not allow the request |
| 5 | unreachable or unavailable: nothing was done, or (`timeout`) the outcome is unknown; retry |
| 6 | `check`: a report was not delivered, or the check itself failed |
| 70 | `dev`, `serve`: a write or fsync failed, so the disk's contents are unknown, or the data directory is an older copy |
| 124 | `jobs wait`: the job was still unfinished after `--timeout` |
| 130 | interrupted |
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable
from typing import Any, Final

import click

from wheelsched.cli.shared.output import printable_lines
from wheelsched.core.disk_support import describe_missing_rocksdict, has_rocksdict
from wheelsched.core.errors import WheelschedError
from wheelsched.core.platforms import IS_WINDOWS

OK: Final = 0
FAILURE: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
CONFLICT: Final = 4
UNREACHABLE: Final = 5
UNDELIVERED: Final = 6
TIMED_OUT: Final = 124
INTERRUPTED: Final = 130

_BY_STATUS: Final = {400: USAGE, 404: NOT_FOUND, 409: CONFLICT, 412: CONFLICT, 422: CONFLICT, 503: UNREACHABLE, 504: UNREACHABLE}


class CommandFailed(Exception):
    """A failure to report to the user, with a one-sentence message that ends in a remedy, and an exit code."""

    def __init__(self, message: str, *, exit_code: int = FAILURE, code: str = "failed") -> None:
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        self.code = code


def reject_on_windows(feature: str) -> None:
    """Raise `CommandFailed` on Windows, which is supported only for development."""
    if IS_WINDOWS:
        raise CommandFailed(f"{feature} does not run on Windows; use Linux, WSL or the container image", exit_code=USAGE, code="usage")


def require_rocksdict() -> None:
    """Raise `CommandFailed` if this Python cannot open a data directory."""
    if not has_rocksdict():
        raise CommandFailed(describe_missing_rocksdict(), exit_code=USAGE, code="usage")


def exit_code_of(error: WheelschedError) -> int:
    return _BY_STATUS.get(error.status, FAILURE)


def failure_of(error: Exception) -> CommandFailed | None:
    """Convert an exception to a `CommandFailed`. Return None for an exception that can only be a bug."""
    # Imported here, because most commands need no settings and start faster without them.
    from wheelsched.core.settings import SettingsError

    match error:
        case CommandFailed():
            return error
        case SettingsError():
            return CommandFailed(str(error), exit_code=USAGE, code="settings")
        case WheelschedError():
            match error.errors:
                # If the only field error repeats the message, print it once, with its location.
                case [{"pointer": place, "detail": error.detail}]:
                    lines = [f"{error.title} in {place}: {error.detail}"]
                case faults:
                    lines = [f"{error.title}: {error.detail}"]
                    lines += [f"  {fault.get('pointer', '')}: {fault.get('detail', '')}" for fault in faults]
            if error.retry_after_s is not None:
                lines.append(f"  try again in {error.retry_after_s:g} s")
            return CommandFailed("\n".join(lines), exit_code=exit_code_of(error), code=error.code)
    return None


def run_and_report(invoke: Callable[[], Any], *, as_json: bool) -> int:
    """Run a command and return its exit code, reporting any failure on stderr. A bug propagates with its traceback."""
    try:
        result = invoke()
        return result if isinstance(result, int) else OK
    except click.ClickException as error:
        if as_json:
            _report(CommandFailed(error.format_message(), exit_code=error.exit_code, code="usage"), as_json=True)
        else:
            shown = io.StringIO()
            error.show(shown)
            click.echo(printable_lines(shown.getvalue()), nl=False, err=True)
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        click.echo("interrupted", err=True)
        return INTERRUPTED
    except BrokenPipeError:
        # The reader, such as `head`, has closed the pipe. That is not a failure.
        return OK
    except Exception as error:
        failure = failure_of(error)
        if failure is None:
            raise
        _report(failure, as_json=as_json)
        return failure.exit_code


def _report(failure: CommandFailed, *, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({"error": {"code": failure.code, "detail": failure.message}}), err=True)
    else:
        click.secho("error: ", fg="red", bold=True, nl=False, err=True)
        # Indent further lines, so that a line break in user text cannot pass for the start of another message.
        click.echo(re.sub(r"\n(?!  )", "\n  ", printable_lines(failure.message)), err=True)
