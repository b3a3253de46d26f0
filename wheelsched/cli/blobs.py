"""`wheelsched blobs …`: upload and download large payloads."""

from __future__ import annotations

from typing import IO

import click

from wheelsched.cli.shared.options import CommandContext, remote_options
from wheelsched.cli.shared.output import printable_lines
from wheelsched.core.blob_refs import OCTETS
from wheelsched.core.limits import BLOB_BYTES_MAX
from wheelsched.core.private_files import make_private_if_empty


@click.group()
def blobs() -> None:
    """Upload and download large payloads of up to 64 MiB.

    \b
    Example:
      wheelsched jobs create scans --payload-ref $(wheelsched blobs put scan.pdf)
    """


@blobs.command()
@click.argument("file", type=click.File("rb"))
@click.option("--media-type", default=OCTETS, show_default=True, help="The Content-Type with which a callback sends the blob.")
@remote_options
def put(session: CommandContext, file: IO[bytes], media_type: str) -> None:
    """Upload a file and print its reference.

    Use - for stdin. Attach the blob to a job with --payload-ref within 24 hours.

    \b
    Example:
      wheelsched blobs put scan.pdf
    """
    data = file.read(BLOB_BYTES_MAX + 1)
    if len(data) > BLOB_BYTES_MAX:
        raise click.UsageError("FILE is larger than 64 MiB; store it elsewhere and put its URL in the payload")
    made = session.remote.call_json(session.client.put_blob, data, media_type=media_type)
    session.output.result(made, made["payload_ref"])


@blobs.command()
@click.argument("payload_ref")
@click.argument("file", type=click.File("wb"), default="-")
@remote_options
def get(session: CommandContext, payload_ref: str, file: IO[bytes]) -> None:
    """Download a blob to FILE, or to stdout.

    On a terminal, unprintable characters are escaped. A file or a pipe gets the exact bytes.

    \b
    Example:
      wheelsched blobs get blob_019a52b7c3f04e1d8a6b90c2d7e35f18 scan.pdf
    """
    if session.output.as_json and file.name == "<stdout>":
        raise click.UsageError("--json writes to stdout, so the blob needs a FILE")
    blob = session.remote.call_sdk(session.client.get_blob, payload_ref)
    if file.name != "<stdout>":
        make_private_if_empty(file.fileno())  # it may have existed
    file.write(printable_lines(blob.decode(errors="backslashreplace")).encode() if file.isatty() else blob)
    session.output.result({"payload_ref": payload_ref, "size": len(blob)})
