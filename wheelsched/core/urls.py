"""Parse and validate the URLs of nodes, as given to the SDK and the CLI, and of object stores."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from wheelsched.core.data_dirs import data_dir_of
from wheelsched.core.masking import MaskedText

# Where `wheelsched dev` listens.
DEFAULT_URL: Final = "http://127.0.0.1:8080"
# The environment variable with the node's URL, used if none is passed explicitly.
URL_VARIABLE: Final = "WHEELSCHED_URL"


@dataclass(frozen=True, slots=True)
class NodeEndpoint:
    """A node's base URL and the value of its `Authorization` header.

    `url` has no trailing slash and no password, because it appears in errors and logs. `data_dir` is set for a worker's own node.
    """

    url: str
    authorization: str | None = None
    data_dir: str | None = None


def split_addresses(text: str) -> list[str]:
    """Split a comma-separated list of addresses."""
    return [part.strip() for part in text.split(",") if part.strip()]


def parse_address(url: str) -> NodeEndpoint:
    """Parse a node's URL, converting any `user:password@` to Basic authentication. Raise `ValueError` if the URL is invalid."""
    shown = re.sub(r"(?s)^(\w+://)?.*@", r"\1", str(url))
    try:
        parts = urlsplit(url)
        _ = parts.port  # reading the port validates it
    except ValueError as error:
        reason = error if shown == url else "check the port, and percent-encode the password"
        raise ValueError(f"{shown} is not a URL ({reason})") from None
    proof, _, host = parts.netloc.rpartition("@")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{shown} is not an http URL; use one like {DEFAULT_URL}")
    authorization = None
    if proof:
        user, _, password = proof.partition(":")
        authorization = MaskedText("Basic " + b64encode(f"{unquote(user)}:{unquote(password)}".encode()).decode())
    return NodeEndpoint(f"{parts.scheme}://{host}{quote(parts.path.rstrip('/'), safe='/%')}", authorization)


def parse_addresses(urls: Sequence[str]) -> tuple[NodeEndpoint, ...]:
    """Parse each URL with `parse_address`. Raise `ValueError` if the list is empty."""
    if not urls:
        raise ValueError(f"no base_url given; for example {DEFAULT_URL}")
    if (data_dir := data_dir_of(urls)) is not None:
        return (NodeEndpoint(urls[0], data_dir=data_dir),)
    return tuple(parse_address(url) for url in urls)


def check_store_url(url: str) -> None:
    """Raise `ValueError` unless the URL names a directory or bucket. The message omits the URL, which may contain a secret."""
    if not url.startswith(("file:///", "s3://", "gs://", "az://")) or not (url.startswith("file:") or urlsplit(url).netloc):
        raise ValueError("must have the form file:///folder, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix")
    if "?" in url or "#" in url or ("@" in url and not url.startswith("file:")):
        raise ValueError("contains credentials or options; set them in the provider's environment variables, such as AWS_ACCESS_KEY_ID")
