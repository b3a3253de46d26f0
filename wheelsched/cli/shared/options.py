"""Options and types that commands share."""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args

import click

from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import NodeConnection, choose_url
from wheelsched.cli.shared.output import Output, printable
from wheelsched.client import Client, RetryPolicy
from wheelsched.client.access import AccessOptions
from wheelsched.core import exact_json
from wheelsched.core.durations import parse_duration
from wheelsched.core.instants import to_rfc_3339
from wheelsched.core.json_documents import load_one_json
from wheelsched.core.limits import IDEMPOTENCY_KEY_LENGTH_MAX
from wheelsched.core.retry_policies import CURVE_FIELDS
from wheelsched.core.schemas.enums import PriorityName
from wheelsched.core.text_files import TextFileReadError, read_text
from wheelsched.core.urls import DEFAULT_URL

F = TypeVar("F", bound=Callable[..., Any])

if TYPE_CHECKING:
    from click import ParamType as ParamType
else:

    class ParamType(click.ParamType):
        """click's `ParamType`, made subscriptable for older versions of click."""

        def __class_getitem__(cls, _item: Any) -> type:
            return cls


class Duration(ParamType[float]):
    """A duration parameter, such as `90`, `1.5s`, `10m`, `2h30m` or `1d`, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        try:
            return parse_duration(value)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, ctx)


class Timestamp(ParamType[str]):
    """A parameter for a time with a UTC offset, converted to RFC 3339. The given `words`, such as `now`, are accepted unchanged."""

    name = "time"

    def __init__(self, *words: str) -> None:
        self._words = words

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            return value if value in self._words else to_rfc_3339(value)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, ctx)


class JsonValue(ParamType[bytes]):
    """A JSON parameter that preserves every digit. `@FILE` reads the value from a file, and `@-` from stdin."""

    name = "json"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> bytes:
        if isinstance(value, bytes):
            return value
        is_file = value.startswith("@")
        try:
            return exact_json.encode(self.read(read_text(sys.stdin.buffer if value == "@-" else value[1:]) if is_file else value))
        except OSError as error:
            self.fail(f"cannot read {value[1:]}: {error.strerror}", param, ctx)
        except TextFileReadError as error:
            if is_file:
                self.fail(f"{'stdin' if value == '@-' else value[1:]}: {error}", param, ctx)
            self.fail(str(error) if error.remedy else f"{error}; {_json_advice(value)}", param, ctx)

    def read(self, text: str) -> Any:
        return load_one_json(text)


class IdempotencyKey(ParamType[str]):
    """A parameter that must be a valid `Idempotency-Key`."""

    name = "key"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not re.fullmatch(rf"[!-~]{{1,{IDEMPOTENCY_KEY_LENGTH_MAX}}}", value):
            self.fail(f"{value!r} is not a valid key; use 1 to {IDEMPOTENCY_KEY_LENGTH_MAX} visible ASCII characters", param, ctx)
        return str(value)


def require_confirmation(yes: bool, what: str) -> None:
    """Ask for confirmation before an irreversible action. Without a terminal, `--yes` is required."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"cannot ask for confirmation without a terminal; pass --yes to {what}")
    confirm(what)


def confirm(what: str) -> None:
    """Ask whether to do `what`, and end the command unless the answer is yes."""
    if not click.confirm(f"{printable(what)}?", err=True):
        raise CommandFailed("not confirmed, so nothing was changed", code="not-confirmed")


DURATION: Final = Duration()
TIME: Final = Timestamp()
JSON: Final = JsonValue()
KEY: Final = IdempotencyKey()


@dataclass(frozen=True, slots=True)
class CommandContext:
    """The connection and the output of a command that talks to a node."""

    remote: NodeConnection
    output: Output

    @property
    def client(self) -> Client:
        return self.remote.client


def json_option(command: F) -> F:
    """Add `--json`. The command receives an `Output` as `output`."""

    @click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
    @functools.wraps(command)
    def wrapped(*args: Any, as_json: bool, **options: Any) -> Any:
        return command(*args, output=Output(as_json), **options)

    return wrapped  # type: ignore[return-value]


def access_options(command: F) -> F:
    """Add the authentication and TLS options. The command receives them as `access`.

    No option takes a token directly, because it would be visible in the process list.
    """

    # The client reads the environment variables itself, because for a worker the application's settings take precedence over them.
    @click.option("--token-file", help="A file with the API token.  [env var: WHEELSCHED_TOKEN_FILE, or WHEELSCHED_TOKEN]")
    @click.option("--tenant", help="The tenant to use if the token is not tied to one.  [env var: WHEELSCHED_TENANT]")
    @click.option("--ca-file", help="The CA that signed the nodes' certificates (PEM).  [env var: WHEELSCHED_CA_FILE]")
    @click.option("--cert-file", help="A client certificate and key for mutual TLS (PEM).  [env var: WHEELSCHED_CERT_FILE]")
    @functools.wraps(command)
    def wrapped(*args: Any, token_file: str | None, tenant: str | None, ca_file: str | None, cert_file: str | None, **options: Any) -> Any:
        if tenant == "":
            raise click.UsageError("--tenant is empty; give a tenant's name, or leave the option out")
        given = {"token_file": token_file, "tenant": tenant, "ca_file": ca_file, "cert_file": cert_file}
        return command(*args, access={name: value for name, value in given.items() if value}, **options)

    return wrapped  # type: ignore[return-value]


def remote_options(command: F) -> F:
    """Add `--data-dir` and the options of `url_options`."""
    text = "The data directory of a worker that brings its own node, instead of --url.  [env var: WHEELSCHED_DATA_DIR]"
    return click.option("--data-dir", metavar="DIR", help=text)(url_options(command))


def url_options(command: F) -> F:
    """Add `--url`, `--json` and the options of `access_options`. The command receives a `CommandContext` as `session`."""

    @click.option("--url", help=f"The node's URL.  [env var: WHEELSCHED_URL; default: {DEFAULT_URL}]")
    @access_options
    @click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
    @functools.wraps(command)
    def wrapped(*args: Any, url: str | None, access: AccessOptions, as_json: bool, data_dir: str | None = None, **options: Any) -> Any:
        return command(*args, session=CommandContext(NodeConnection(choose_url(url, data_dir), access), Output(as_json)), **options)

    return wrapped  # type: ignore[return-value]


PRIORITIES: Final = get_args(PriorityName)
_RETRY: Final = ("max_attempts", "initial_backoff_s", "max_backoff_s", "for_s", *CURVE_FIELDS)


def _delays_of(ctx: click.Context, param: click.Parameter, value: str | None) -> list[float] | None:
    if value is None:
        return None
    texts = [text.strip() for text in value.split(",")]
    delays_s = [DURATION.convert(text, param, ctx) for text in texts]
    # `1,5m` could be 1.5 minutes, 1 and 5 minutes, or 1 second and 5 minutes.
    if len(texts) > 1 and not all(text[-1].isalpha() for text in texts):
        raise click.BadParameter(f"{value!r} is ambiguous; give each delay a unit, as in 1m,5m, and write a fraction as 1.5m")
    return delays_s


def retry_curve_options(command: F) -> F:
    """Add the options for a retry policy's `delays_s`, `factor` and `jitter`."""
    delays_help = "The exact wait before each retry, such as 5s,1m,15m. This also sets the attempts, unless you give them."
    jitter_help = "Make each wait random, up to its full length. That is the default, except with --retry-delays."
    for option in (
        click.option("--backoff-jitter/--no-backoff-jitter", "jitter", default=None, help=jitter_help),
        click.option("--backoff-factor", "factor", type=float, help="How much the wait grows with each retry. The default is 2."),
        click.option("--retry-delays", "delays_s", metavar="DURATION,...", callback=_delays_of, help=delays_help),
    ):
        command = option(command)
    return command


def work_options(command: F) -> F:
    """Add the options that describe a job, which also apply to each run of a schedule."""
    for option in reversed(
        (
            click.option("--payload", type=JSON, metavar="JSON", help="The JSON payload. Use @FILE to read a file, or @- for stdin."),
            click.option("--payload-ref", metavar="BLOB", help="Use a blob from `wheelsched blobs put` as the payload."),
            click.option("--window", "window_s", type=DURATION, help="Let the job start at any time within this window."),
            click.option("--priority", type=click.Choice(PRIORITIES), help="The job's priority within its queue."),
            click.option("--max-attempts", type=click.IntRange(1, 100), help="The number of attempts before the job becomes DEAD."),
            click.option("--retry-for", "for_s", type=DURATION, help="Retry for this long, instead of up to --max-attempts."),
            click.option("--backoff", "initial_backoff_s", type=DURATION, help="The longest wait before the first retry. It then grows."),
            click.option("--max-backoff", "max_backoff_s", type=DURATION, help="The longest wait before any retry."),
            retry_curve_options,
            click.option("--timeout", "timeout_s", type=DURATION, help="How long one attempt may run."),
            click.option("--retention", "retention_s", type=DURATION, help="Keep the finished job this long, unless it is DEAD."),
            click.option("--dead-retention", "dead_retention_s", type=DURATION, help="Keep the job this long as a dead letter."),
            click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", callback=labels_of, help="Add a label; may be repeated."),
        )
    ):
        command = option(command)
    return command


def given_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that were given, as keyword arguments for the SDK."""
    found = {name: value for name, value in options.items() if name not in _RETRY and value is not None and value != {}}
    retry = {name: options[name] for name in _RETRY if options.get(name) is not None}
    if found.get("run_at") is not None and found.get("delay_s") is not None:
        raise click.UsageError("give --at or --delay, not both")
    return found | ({"retry": RetryPolicy(**retry)} if retry else {})


def _json_advice(text: str) -> str:
    """Return the likely remedy for an argument that is not JSON. A shell removes double quotes, and splits at spaces."""
    if text.endswith(".json"):
        return "to read a file, put @ before its name"
    if re.search(r"\s|'", text) and re.search(r"""[{,]\s*['\w]""", text):
        return """JSON needs double quotes around keys and strings: '{"to": "ada"}'"""
    return """quote it for the shell: '{"to": "ada"}'"""


def labels_of(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    """Convert `key=value` pairs, or `key:value` as the console shows them, to a dict. This is a click callback."""
    labels = {}
    for value in values:
        key, sign, text = value.partition("=" if "=" in value else ":")
        if not sign or not key:
            raise click.BadParameter(f"{value!r} is not KEY=VALUE")
        labels[key] = text
    return labels


def limit_option(default: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the `--limit` of a listing, to be placed above `remote_options`. With `--json` it defaults to None, which means all.

    A program cannot see the hint that follows a table which was cut short.
    """

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(command)
        def with_default(*args: Any, limit: int | None, **options: Any) -> Any:
            return command(*args, limit=limit or (None if options["as_json"] else default), **options)

        text = f"The maximum number to show. The default is {default:,}, or all with --json."
        return click.option("--limit", type=click.IntRange(min=1), help=text)(with_default)

    return decorate
