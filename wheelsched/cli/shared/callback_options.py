"""The options that make a job an HTTP callback. They are for creating jobs and schedules, because a job's target cannot be changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import wraps
from typing import IO, Any, Final, get_args
from urllib.parse import urlsplit

import click

from wheelsched.core.limits import REQUEST_BYTES_MAX
from wheelsched.core.schemas.enums import MethodName

# The fields of a target that `schedules set --unset` can remove.
UNSETTABLE_TARGET_FIELDS: Final = ("headers", "body", "retry_on")


def parse_statuses(_ctx: click.Context, _param: click.Parameter, values: Sequence[str]) -> list[int] | None:
    """Join lists of 4xx statuses with commas. `none` is an empty list. This is the callback of an option that may be repeated."""
    if not values:
        return None
    text = ",".join(values)
    parts = [] if text == "none" else [part.strip() for part in text.split(",")]
    if not all(len(part) == 3 and part.isdecimal() and part[0] == "4" for part in parts):
        raise click.BadParameter(f"{text!r} is not a list of statuses from 400 to 499, such as 404,409")
    return list(map(int, parts))


def _parse_headers(_ctx: click.Context, _param: click.Parameter, values: Sequence[str]) -> list[tuple[str, str]]:
    """Convert `NAME=VALUE`, or `NAME: VALUE` as curl takes it. An error does not repeat the text, which may be a credential."""
    headers = []
    for text in values:
        name, separator, value = text.partition(":" if ":" in text.partition("=")[0] else "=")
        if not name or not separator:
            raise click.BadParameter("write a header as NAME=VALUE")
        headers.append((name, value.strip()))
    return headers


def join_headers(plain: Iterable[tuple[str, str]], secrets: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """Return the `headers` of a target or a sink. Reject a name that is given twice, instead of dropping one of its values."""
    headers: dict[str, Any] = {}
    for name, value in (*plain, *((name, {"secret": file}) for name, file in secrets)):
        if name in headers:
            raise click.UsageError(f"the header {name!r} is given more than once")
        headers[name] = value
    return headers


_HEADER: Final[dict[str, Any]] = {"multiple": True, "callback": _parse_headers}


def callback_options(command: Callable[..., Any], *, needs_url: bool = True) -> Any:
    """Add `--callback` and the options that go with it. The command receives them together, as `target`.

    Without `needs_url`, `target` may lack its URL. The command then completes it with `merge_target`.
    """

    @click.option("--callback", "target", metavar="URL", help="Send the payload to this URL; no worker is needed.")
    @click.option("--method", type=click.Choice(get_args(MethodName)), help="The callback's method.  [default: POST]")
    @click.option("--header", "plain", metavar="NAME=VALUE", help="A header to send with the callback; may be repeated.", **_HEADER)
    @click.option(
        "--secret-header",
        "secrets",
        metavar="NAME=FILE",
        help="A header whose value is in executor.secrets_dir/TENANT/HOST/FILE.",
        **_HEADER,
    )
    @click.option(
        "--retry-on", multiple=True, metavar="STATUS,...", callback=parse_statuses, help="Also retry the callback after these 4xx statuses."
    )
    @click.option("--body", metavar="TEXT", help="With --callback, send this text instead of a payload.")
    @click.option("--body-file", type=click.File("rb"), metavar="FILE", help="Read --body from a UTF-8 file. Use - for stdin.")
    @click.option("--content-type", metavar="TYPE", help="With --callback, the request's Content-Type.")
    @wraps(command)
    def with_target(
        plain: list[tuple[str, str]], secrets: list[tuple[str, str]], body_file: IO[bytes] | None, content_type: str | None, **options: Any
    ) -> Any:
        names = {"target": "url", "method": "method", "retry_on": "retry_on", "body": "body"}
        fields = {field: value for name, field in names.items() if (value := options.pop(name)) is not None}
        if body_file is not None:
            if "body" in fields:
                raise click.UsageError("give --body or --body-file, not both")
            fields["body"] = _read_text(body_file)
        if headers := join_headers(plain if content_type is None else [*plain, ("Content-Type", content_type)], secrets):
            fields["headers"] = headers
        if needs_url and fields and "url" not in fields:
            raise click.UsageError(
                "--method, --header, --secret-header, --retry-on, --body, --body-file and --content-type need --callback"
            )
        return command(target={"type": "http", **fields} if fields else None, **options)

    return with_target


def merge_target(current: Mapping[str, Any], given: Mapping[str, Any], unset: Sequence[str]) -> dict[str, Any]:
    """Return a schedule's `current` target with the `given` fields changed, and those in `unset` removed. Headers are merged by name."""
    if current.get("type") != "http":
        if "url" not in given:
            raise click.UsageError("the schedule has no callback to change; give one with --callback")
        return dict(given)
    # The template has a timeout of its own, which `--timeout` may be changing.
    kept = {name: value for name, value in current.items() if name not in (*unset, "timeout_s")}
    replaced = {name.lower() for name in given.get("headers", ())}
    headers = {name: value for name, value in kept.get("headers", {}).items() if name.lower() not in replaced}
    # A plain header may be a credential. A secret one is safe, because each host has its own files.
    plain = [name for name, value in headers.items() if isinstance(value, str) and name.lower() != "content-type"]
    if plain and _exposes_headers(current["url"], given.get("url", current["url"])):
        raise click.UsageError(
            f"the new URL has another host or is not encrypted, so these headers are not carried over: {', '.join(plain)}; "
            "give them again with --header, or use --unset headers, which also removes secret headers and Content-Type"
        )
    return {**kept, **given, "headers": headers | given.get("headers", {})}


def _exposes_headers(old_url: str, new_url: str) -> bool:
    try:
        old, new = urlsplit(old_url), urlsplit(new_url)
    except ValueError:
        return False  # the server explains what is wrong with the URL
    return old.hostname != new.hostname or (old.scheme, new.scheme) == ("https", "http")


def _read_text(file: IO[bytes]) -> str:
    content = file.read(REQUEST_BYTES_MAX + 1)
    if len(content) > REQUEST_BYTES_MAX:
        raise click.UsageError(f"--body-file has more than {REQUEST_BYTES_MAX} bytes; upload it with `wheelsched blobs put` instead")
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise click.UsageError("--body-file is not UTF-8 text; upload it with `wheelsched blobs put` and use --payload-ref") from None
