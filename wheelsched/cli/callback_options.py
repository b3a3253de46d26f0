"""The options that make a job an HTTP callback. They are for creating jobs and schedules, because a job's target cannot be changed."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import IO, Any

import click

from wheelsched.core.limits import REQUEST_BYTES_MAX


def callback_options(command: Callable[..., Any]) -> Any:
    """Add `--callback` and the options that go with it. The command receives them together, as `target`."""

    @click.option("--callback", "target", metavar="URL", help="POST the payload to this URL; no worker is needed.")
    @click.option("--body", metavar="TEXT", help="With --callback, send this text instead of a payload.")
    @click.option("--body-file", type=click.File("rb"), metavar="FILE", help="Read --body from a UTF-8 file. Use - for stdin.")
    @click.option("--content-type", metavar="TYPE", help="With --callback, the request's Content-Type.")
    @wraps(command)
    def with_target(target: str | None, body: str | None, body_file: IO[bytes] | None, content_type: str | None, **options: Any) -> Any:
        if body_file is not None:
            if body is not None:
                raise click.UsageError("give --body or --body-file, not both")
            body = _read_text(body_file)
        fields: dict[str, Any] = {} if body is None else {"body": body}
        if content_type is not None:
            fields["headers"] = {"Content-Type": content_type}
        if target is None and fields:
            raise click.UsageError("--body, --body-file and --content-type need --callback")
        return command(target=None if target is None else {"type": "http", "url": target, **fields}, **options)

    return with_target


def _read_text(file: IO[bytes]) -> str:
    content = file.read(REQUEST_BYTES_MAX + 1)
    if len(content) > REQUEST_BYTES_MAX:
        raise click.UsageError(f"--body-file has more than {REQUEST_BYTES_MAX} bytes; upload it with `wheelsched blobs put` instead")
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise click.UsageError("--body-file is not UTF-8 text; upload it with `wheelsched blobs put` and use --payload-ref") from None
