"""Protects the API from requests that a browser makes on behalf of another site, and implements CORS for allowed origins.

A hostile page has two ways in (docs/reference/http.md, "Cross-site requests"):

- It can send a POST without a preflight (`fetch` with `mode: "no-cors"`). Browsers reveal the calling site in `Sec-Fetch-Site`, or at
  least in `Origin`, and a page cannot change either header.
- It can point its own host name at this machine (DNS rebinding). The browser then treats the API as the same site, and only the
  `Host` header gives it away.

DNS rebinding achieves nothing if requests need a token: the page has none, and the browser has no cookie for that host name.

Other clients are unaffected. They send neither `Sec-Fetch-Site` nor `Origin`, and address a node by IP address, by a name without a dot,
or by a name in `http.host_names`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from typing import Final

from multidict import MultiMapping, istr

from wheelsched.api.context.request import Response
from wheelsched.core.errors import Forbidden
from wheelsched.core.schemas.strict_json import shown
from wheelsched.core.settings import HttpSettings

# These headers are looked up in every request, and a lookup by plain `str` takes twice as long.
_HOST: Final = istr("Host")
_ORIGIN: Final = istr("Origin")
_FETCH_SITE: Final = istr("Sec-Fetch-Site")

_PORTS: Final = {"http": "80", "https": "443"}
_HOST_CACHE_MAX: Final = 1_000
# The headers that a page from an allowed origin may send and read, in addition to the CORS defaults.
_SENT: Final = (
    b"Authorization, Content-Type, Idempotency-Key, If-Match, traceparent, Wheelsched-Admit, Wheelsched-Checkpoint-Number, "
    b"Wheelsched-Lease, Wheelsched-New-Step, Wheelsched-Tenant, X-Request-Id"
)
_READ: Final = b"ETag, Idempotent-Replayed, Location, Retry-After, Wheelsched-Place, X-Request-Id"
_PREFLIGHT_KEPT_S: Final = 600


class OriginPolicy:
    """The cross-site and host name rules of one node, built from its HTTP settings."""

    def __init__(self, settings: HttpSettings, *, checks_host: bool = True) -> None:
        """Build the policy. If `checks_host` is False, any `Host` header is accepted."""
        self._checks_host = checks_host
        self._names = {_name(_split(text)[0]) for text in settings.host_names}
        self._origins = {_origin(text) for text in settings.allowed_origins}
        # Caches accepted `Host` values, since nearly every request repeats one.
        self._good_hosts: set[str] = set()

    def check(self, method: str, target: str, headers: MultiMapping[str]) -> None:
        """Raise `Forbidden` if the request may come from a page on another site."""
        host = headers.get(_HOST, "")
        if target[:1] != "/":
            # In an absolute-form target, the host overrides the `Host` header (RFC 9112, 3.2.2).
            host = target.partition("://")[2].partition("/")[0]
        if self._checks_host and host not in self._good_hosts:
            self._check_host(host)
        if method != "GET" and method != "HEAD" and (_FETCH_SITE in headers or _ORIGIN in headers):
            self._check_site(headers, host)

    def _check_host(self, host: str) -> None:
        name = _name(_split(host)[0])
        if "." in name and name not in self._names and not _is_address(name):
            raise Forbidden(f"the host name {shown(name)} is not allowed without authentication; if it is yours, add it to http.host_names")
        if len(self._good_hosts) >= _HOST_CACHE_MAX:
            self._good_hosts.clear()
        self._good_hosts.add(host)

    def _check_site(self, headers: MultiMapping[str], host: str) -> None:
        site, text = _joined(headers, _FETCH_SITE), _joined(headers, _ORIGIN)
        origin = _origin(text)
        if origin is not None and origin in self._origins:
            return
        # Fall back to `Origin`. Older browsers omit `Sec-Fetch-Site`, and all browsers do for plain HTTP other than to loopback.
        is_own = site in ("same-origin", "none") if site else origin is not None and origin == _origin(f"{origin[0]}://{host}")
        if not is_own:
            raise Forbidden(
                f"cross-site requests ({shown(text or site)}) cannot make changes; if the site is yours, add its origin to "
                "http.allowed_origins"
            )

    def preflight(self, headers: MultiMapping[str], methods: Sequence[str]) -> Response | None:
        """Return the response to a CORS preflight request. `methods` are the HTTP methods that the requested path supports.

        Return None if the request is not a preflight, or if its origin is not allowed.
        """
        if "Access-Control-Request-Method" not in headers or not self.headers(headers):
            return None
        lines = (
            b"Access-Control-Allow-Methods: %b\r\n" % ", ".join(methods).encode(),
            b"Access-Control-Allow-Headers: %b\r\n" % _SENT,
            b"Access-Control-Max-Age: %d\r\n" % _PREFLIGHT_KEPT_S,
        )
        return Response(204, b"", headers=lines)

    def headers(self, headers: MultiMapping[str]) -> tuple[bytes, ...]:
        """Return the CORS header lines for a response. There are none unless the request's origin is allowed."""
        if _ORIGIN not in headers:
            return ()
        text = _joined(headers, _ORIGIN)
        origin = _origin(text)
        if origin is None or origin not in self._origins:
            return ()
        # `Vary` is unnecessary, because responses are never cached.
        return b"Access-Control-Allow-Origin: %b\r\n" % text.encode(), b"Access-Control-Expose-Headers: %b\r\n" % _READ


def _joined(headers: MultiMapping[str], name: str) -> str:
    """Return all values of the header `name`, joined by commas (RFC 9110, 5.3).

    Browsers never repeat the headers that `OriginPolicy` checks. If a client does, the joined value matches none of the policy's rules.
    """
    return ", ".join(headers.getall(name, ()))


def _split(host: str) -> tuple[str, str]:
    """Split a `Host` value into its lower-case name and its port. The port is empty if there is none."""
    name, _, port = host.lower().rpartition(":")
    return (name, port) if port.isdigit() and name else (host.lower(), "")


def _name(host: str) -> str:
    """Normalise a host name by removing IPv6 brackets and a trailing dot."""
    return host.strip("[]").removesuffix(".")


def _is_address(name: str) -> bool:
    """Return whether `name` is an IP address, which DNS rebinding cannot redirect."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _origin(text: str) -> tuple[str, str, str] | None:
    """Parse an origin into scheme, host and port, filling in the default port. Return None for `null` and for invalid input."""
    scheme, _, host = text.lower().partition("://")
    if not host or "/" in host:
        return None
    name, port = _split(host)
    return scheme, name, port or _PORTS.get(scheme, "")
