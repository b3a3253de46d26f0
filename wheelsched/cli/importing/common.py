"""What the `wheelsched import` commands share."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import click

from wheelsched.cli.shared.errors import USAGE, CommandFailed
from wheelsched.core.errors import WheelschedError
from wheelsched.core.text_files import FILE_BYTES_MAX, TextFileReadError, read_text


def read_file(file: Path, *, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Return the text of a file, or of stdin for `-`.

    Bytes that are not valid UTF-8 become lone surrogates, so the caller must pass the parts that it uses to `check_encoding`.
    """
    try:
        return read_text(sys.stdin.buffer if str(file) == "-" else file, bytes_max=bytes_max)
    except TextFileReadError as error:
        raise CommandFailed(f"{file}: {error}", exit_code=USAGE, code="usage") from error
    except OSError as error:
        raise CommandFailed(f"cannot read {file}: {error.strerror}", exit_code=USAGE, code="usage") from error


def check_zone(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    from wheelsched.cron import ZoneData

    if value is not None:
        try:
            ZoneData.of_package().zone(value)
        except WheelschedError as error:
            raise click.BadParameter(error.detail) from error
    return value


def now_ms() -> int:
    return int(time.time() * 1000)


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
