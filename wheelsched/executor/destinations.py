"""Parses the URL of an outgoing request."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from yarl import URL

from wheelsched.core.schemas.callbacks import origin_of
from wheelsched.executor.connections.address_policy import is_address, plain_host

_AUTHORITY: Final = re.compile(r"^\w+://[^/?]*")


@dataclass(frozen=True, slots=True)
class Destination:
    """The parsed destination of a request.

    `host` is in lower case, without brackets. `address` equals `host` if that is an IP address, and is otherwise empty.
    """

    url: URL
    origin: URL
    host: str
    address: str


@lru_cache(maxsize=4_096)
def destination_of(text: str) -> Destination:
    """Parse a target URL. The path and query are not re-encoded, because turning `%2F` into a slash would break a signature over them."""
    origin, after = origin_of(text), _AUTHORITY.sub("", text)
    host = plain_host(origin.host)
    url = URL(origin.name.replace(origin.host, host, 1) + after, encoded=True)
    return Destination(url, url.origin(), host, host if is_address(host) else "")
