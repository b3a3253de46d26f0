"""Who may knock: a browser carries calls for every page it shows, so it matters which page a call is for.

A page of another site gets in by two ways (docs/api.md, "Cross-site requests"):

- It sends a POST that asks nobody first (`fetch` with `mode: "no-cors"`). Browsers say for whom they call, in `Sec-Fetch-Site` or at least
  in `Origin`, and no page can change either.
- It lets its own name point to this machine (DNS rebinding). Then it is the same site to the browser, and only `Host` tells the name.

Where calls need a token the second way leads nowhere: the page does not have one, and its browser keeps none for that name.

Who is no browser sends neither `Sec-Fetch-Site` nor `Origin`, and calls a node by its address, by a name without a dot, or by one that the
settings know.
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

# Looked up in every call; a plain `str` takes twice as long.
_HOST: Final = istr("Host")
_ORIGIN: Final = istr("Origin")
_FETCH_SITE: Final = istr("Sec-Fetch-Site")

_PORTS: Final = {"http": "80", "https": "443"}
_HOST_CACHE_MAX: Final = 1_000
# What a page of an allowed origin may send, and may read, beyond the headers that any page may.
_SENT: Final = b"Authorization, Content-Type, Idempotency-Key, If-Match, traceparent, Wheelsched-Tenant, X-Request-Id"
_READ: Final = b"ETag, Idempotent-Replayed, Location, Retry-After, X-Request-Id"
_PREFLIGHT_KEPT_S: Final = 600


class OriginPolicy:
    """The rules as one node's settings have them."""

    def __init__(self, settings: HttpSettings, *, checks_host: bool = True) -> None:
        """`knows_names` False: this node may be called by any name."""
        self._checks_host = checks_host
        self._names = {_name(_split(text)[0]) for text in settings.host_names}
        self._origins = {_origin(text) for text in settings.allowed_origins}
        # As received: nearly every call names one that was looked at before.
        self._good_hosts: set[str] = set()

    def check(self, method: str, target: str, headers: MultiMapping[str]) -> None:
        """Raise `Forbidden` where a page of another site may be behind the call."""
        host = headers.get(_HOST, "")
        if target[:1] != "/":
            # The absolute form: the host in it counts, whatever `Host` says (RFC 9112, 3.2.2).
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
        # Older browsers say less, and so do all of them to a plain http address other than loopback.
        is_own = site in ("same-origin", "none") if site else origin is not None and origin == _origin(f"{origin[0]}://{host}")
        if not is_own:
            raise Forbidden(
                f"cross-site requests ({shown(text or site)}) cannot make changes; if the site is yours, add its origin to "
                "http.allowed_origins"
            )

    def preflight(self, headers: MultiMapping[str], methods: Sequence[str]) -> Response | None:
        """The answer to a browser that asks whether a page may call a path which has these methods. None: it may not, or nobody asks."""
        if "Access-Control-Request-Method" not in headers or not self.headers(headers):
            return None
        lines = (
            b"Access-Control-Allow-Methods: %b\r\n" % ", ".join(methods).encode(),
            b"Access-Control-Allow-Headers: %b\r\n" % _SENT,
            b"Access-Control-Max-Age: %d\r\n" % _PREFLIGHT_KEPT_S,
        )
        return Response(204, b"", headers=lines)

    def headers(self, headers: MultiMapping[str]) -> tuple[bytes, ...]:
        """The lines by which a browser lets the page that asked read an answer, where its origin is allowed."""
        if _ORIGIN not in headers:
            return ()
        text = _joined(headers, _ORIGIN)
        origin = _origin(text)
        if origin is None or origin not in self._origins:
            return ()
        # No `Vary`: answers are never cached.
        return b"Access-Control-Allow-Origin: %b\r\n" % text.encode(), b"Access-Control-Expose-Headers: %b\r\n" % _READ


def _joined(headers: MultiMapping[str], name: str) -> str:
    """Several lines are one list (RFC 9110, 5.3), and a list is nothing that a browser sends here: no rule lets it pass."""
    return ", ".join(headers.getall(name, ()))


def _split(host: str) -> tuple[str, str]:
    """(name, port) of a `Host`, in lower case; the port is "" where there is none."""
    name, _, port = host.lower().rpartition(":")
    return (name, port) if port.isdigit() and name else (host.lower(), "")


def _name(host: str) -> str:
    """Brackets of IPv6 fall, and so does a dot at the end, which only says that the name is whole."""
    return host.strip("[]").removesuffix(".")


def _is_address(name: str) -> bool:
    """Nobody can let an address point elsewhere."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _origin(text: str) -> tuple[str, str, str] | None:
    """(scheme, host, port), the port of the scheme written out. None for `null`, which is any page without an origin, and for whatever
    else is none."""
    scheme, _, host = text.lower().partition("://")
    if not host or "/" in host:
        return None
    name, port = _split(host)
    return scheme, name, port or _PORTS.get(scheme, "")
