"""Addresses of nodes, as the SDK and the commands are given them, and of object stores."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote, urlsplit

# Where `wheelsched dev` listens.
DEFAULT_URL: Final = "http://127.0.0.1:8080"
# The variable that names a node to whoever is not told one.
URL_VARIABLE: Final = "WHEELSCHED_URL"


@dataclass(frozen=True, slots=True)
class Address:
    """`url` has no slash at its end, and no password: it is shown in errors and logs. `authorization` is the header's value."""

    url: str
    authorization: str | None = None


def split_addresses(text: str) -> list[str]:
    """The addresses of a text that may name several, with commas between."""
    return [part.strip() for part in text.split(",") if part.strip()]


def parse_address(url: str) -> Address:
    """What to call and what to say there: user and password, where they stand in `http://user:password@host`.

    Raises ValueError for what is no address.
    """
    try:
        parts = urlsplit(url)
        _ = parts.port  # which is read only now
    except ValueError as error:
        raise ValueError(f"{url} is not a URL ({error})") from None
    proof, _, host = parts.netloc.rpartition("@")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url} is not an http URL; use one like {DEFAULT_URL}")
    authorization = None
    if proof:
        user, _, password = proof.partition(":")
        authorization = "Basic " + b64encode(f"{unquote(user)}:{unquote(password)}".encode()).decode()
    return Address(f"{parts.scheme}://{host}{quote(parts.path.rstrip('/'), safe='/%')}", authorization)


def parse_addresses(urls: Sequence[str]) -> tuple[Address, ...]:
    """See `parse_address`; raises ValueError also for none at all."""
    if not urls:
        raise ValueError(f"no base_url given; for example {DEFAULT_URL}")
    return tuple(parse_address(url) for url in urls)


def check_store_url(url: str) -> None:
    """Raises ValueError for what names no folder or bucket. The message never has the URL, which may hold a secret."""
    if not url.startswith(("file:///", "s3://", "gs://", "az://")) or not (url.startswith("file:") or urlsplit(url).netloc):
        raise ValueError("must have the form file:///folder, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix")
    if "?" in url or "#" in url or ("@" in url and not url.startswith("file:")):
        raise ValueError("contains credentials or options; set them in the provider's environment variables, such as AWS_ACCESS_KEY_ID")
