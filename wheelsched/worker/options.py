"""The worker command's options, declared once for `wheelsched worker` (click) and for commands that use argparse."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, cast

from wheelsched.client.access import AccessOptions
from wheelsched.client.transport import urls_of
from wheelsched.core.durations import parse_duration
from wheelsched.core.limits import LABEL_VALUE_LENGTH_MAX
from wheelsched.core.urls import DEFAULT_URL
from wheelsched.logformat import FORMATS, LEVELS
from wheelsched.worker.running.throttle import SLOTS_MAX

DURATION_S_MAX: Final = 7 * 86_400


class UsageError(ValueError):
    """The command cannot run with these options or this application. The message is for the person who started it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The values of `OPTIONS`. None means that the application decides. `--data-dir` becomes a `url`."""

    url: str | None = None
    token_file: str | None = None
    tenant: str | None = None
    ca_file: str | None = None
    cert_file: str | None = None
    queues: Sequence[str] = ()
    slots: int | None = None
    grace_s: float | None = None
    reload: bool = False
    outboxes: Sequence[str] = ()
    schedules: str = "store"
    app_name: str | None = None
    monitor: tuple[str, int] | None = None
    blocked_after_s: float = 10.0
    log_level: str | None = None
    log_format: str = "text"
    job_logs: str | None = None

    @classmethod
    def of(cls, parsed: Mapping[str, Any]) -> WorkerOptions:
        """Pick the options from what a parser returned. Other keys are ignored, and a missing key or None means the default."""
        given = {field.name: parsed[field.name] for field in fields(cls) if parsed.get(field.name) is not None}
        given["queues"] = tuple(name.strip() for names in given.get("queues", ()) for name in names.split(","))
        if parsed.get("data_dir") is not None:
            try:
                (given["url"],) = urls_of(given.get("url"), parsed["data_dir"])
            except ValueError as error:
                raise UsageError(str(error)) from None
        return cls(**given)

    @property
    def access(self) -> AccessOptions:
        names = ("token_file", "tenant", "ca_file", "cert_file")
        return cast(AccessOptions, {name: getattr(self, name) for name in names if getattr(self, name)})


@dataclass(frozen=True, slots=True)
class Option:
    """One option. `name` is its field in `WorkerOptions`, and `parse` raises ValueError for a bad value."""

    name: str
    flags: tuple[str, ...]
    help: str
    metavar: str = "TEXT"
    parse: Callable[[str], Any] = str
    choices: tuple[str, ...] | None = None
    multiple: bool = False
    is_flag: bool = False


def _slots(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= SLOTS_MAX:
        raise ValueError(f"{text!r} is not a number from 1 to {SLOTS_MAX}")
    return int(text)


def _duration_s(text: str) -> float:
    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise ValueError(f"{text!r} {error}") from None
    if seconds > DURATION_S_MAX:
        raise ValueError(f"{text!r} is longer than 7d")
    return seconds


def _blocked_after_s(text: str) -> float:
    if (seconds := _duration_s(text)) < 1:
        raise ValueError(f"{text!r} is shorter than 1s")
    return seconds


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or int(port) > 65_535:
        raise ValueError(f"{text!r} is not PORT or HOST:PORT, such as 8081 or 0.0.0.0:8081")
    return host.strip("[]") or "127.0.0.1", int(port)


def _app_name(text: str) -> str:
    if not 1 <= len(text) <= LABEL_VALUE_LENGTH_MAX:
        raise ValueError(f"the name must have 1 to {LABEL_VALUE_LENGTH_MAX} characters")
    return text


def _tenant(text: str) -> str:
    if not text:  # An unset shell variable would otherwise select the default tenant's jobs.
        raise ValueError("the name is empty; give a tenant's name, or leave the option out")
    return text


OPTIONS: Final = (
    Option(
        "url",
        ("--url",),
        "The node's URL, or several separated by commas. Overrides the application's URL, which overrides "
        f"WHEELSCHED_URL.  [default: {DEFAULT_URL}]",
    ),
    Option(
        "data_dir",
        ("--data-dir",),
        "Run a node with its data in this directory, or join the one that another worker runs there.  [env var: WHEELSCHED_DATA_DIR]",
        "DIR",
    ),
    # No option takes the token itself, because everybody could read it in the process list.
    Option("token_file", ("--token-file",), "A file with the API token.  [env var: WHEELSCHED_TOKEN_FILE, or WHEELSCHED_TOKEN]"),
    Option("tenant", ("--tenant",), "The tenant to use if the token is not tied to one.  [env var: WHEELSCHED_TENANT]", parse=_tenant),
    Option("ca_file", ("--ca-file",), "The CA that signed the nodes' certificates (PEM).  [env var: WHEELSCHED_CA_FILE]"),
    Option("cert_file", ("--cert-file",), "A client certificate and key for mutual TLS (PEM).  [env var: WHEELSCHED_CERT_FILE]"),
    Option("queues", ("--queues", "--queue"), "Serve only these queues, separated by commas; may be repeated.", "NAMES", multiple=True),
    Option("slots", ("--slots",), "How many jobs run at once. Overrides the application's slots.", "NUMBER", _slots),
    Option("grace_s", ("--grace",), "How long handlers may take to finish at shutdown. Overrides grace_s.", "DURATION", _duration_s),
    Option("reload", ("--reload",), "Restart when a Python file changes. For development.", is_flag=True),
    Option(
        "outboxes",
        ("--outbox",),
        "Relay this transactional outbox, or the one in this database; may be repeated.",
        "MODULE:OUTBOX|URL",
        multiple=True,
    ),
    Option(
        "schedules",
        ("--schedules",),
        "store: store the application's schedules and work. skip: only work. sync: store them, and exit, with 1 if the code "
        "cannot run a stored schedule. prune: also delete those that are no longer in the code, and exit.  [default: store]",
        choices=("store", "skip", "sync", "prune"),
    ),
    Option("app_name", ("--app-name",), "The name under which the application owns schedules.  [default: MODULE:APP]", "NAME", _app_name),
    Option("monitor", ("--monitor",), "Serve /livez, /readyz and /metrics here. The default host is 127.0.0.1.", "[HOST:]PORT", _address),
    Option(
        "blocked_after_s",
        ("--blocked-after",),
        "Log a warning and fail /livez if the event loop is blocked for this long.  [default: 10s]",
        "DURATION",
        _blocked_after_s,
    ),
    Option("log_level", ("--log-level",), "The minimum level to log.  [default: the application's, or info]", choices=tuple(LEVELS)),
    Option("log_format", ("--log-format",), "The log format (stderr).  [default: text]", choices=FORMATS),
    Option(
        "job_logs",
        ("--job-logs",),
        "Which attempts send their handler's log to the node. Overrides job_logs.  [default: failed, or never with a codec]",
        choices=("failed", "always", "never"),
    ),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to an argparse parser. Pass `vars()` of its result to `WorkerOptions.of`."""
    for option in OPTIONS:
        how: dict[str, Any]
        if option.is_flag:
            how = {"action": "store_true", "default": None}
        elif option.choices:
            how = {"choices": option.choices}
        else:
            how = {"action": "append" if option.multiple else "store", "type": _argument_type(option.parse), "metavar": option.metavar}
        parser.add_argument(*option.flags, dest=option.name, help=option.help, **how)


def _argument_type(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    def convert(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as error:  # argparse would replace its message
            raise argparse.ArgumentTypeError(str(error)) from error

    return convert
