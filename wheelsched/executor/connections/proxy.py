"""Decides which requests go through `executor.proxy`, and holds the proxy's credentials."""

from __future__ import annotations

import math
import time
from base64 import b64encode
from collections.abc import Sequence

import structlog
from yarl import URL

from wheelsched.executor.destinations import Destination
from wheelsched.executor.host_secrets import FRESH_S
from wheelsched.runtime.config_checks import read_proxy_credentials

log = structlog.get_logger("wheelsched.executor")


class OutboundProxy:
    """The settings `executor.proxy`, `executor.no_proxy` and `executor.proxy_auth_file`. The file is read again after `FRESH_S`."""

    def __init__(self, url: str, no_proxy: Sequence[str], auth_file: str) -> None:
        self._url = URL(url) if url else None
        self._direct_hosts = frozenset(name.lower().strip(".") for name in no_proxy)
        self._direct_suffixes = tuple(f".{name}" for name in self._direct_hosts)
        self._auth_file = auth_file
        self._fresh_until_s = -math.inf
        self.password = self.encoded_credentials = ""

    def url_for(self, place: Destination) -> URL | None:
        """Return the proxy for a destination, or None if it is called directly. The URL includes the password, so never log it."""
        if self._url is None:
            return None
        host = place.host.rstrip(".")
        if host in self._direct_hosts or (not place.address and host.endswith(self._direct_suffixes)):
            return None
        if self._auth_file and self._fresh_until_s <= time.monotonic():
            self._fresh_until_s = time.monotonic() + FRESH_S
            self._url = self._with_credentials(self._url)
        return self._url

    def _with_credentials(self, url: URL) -> URL:
        """Add the file's credentials to the URL. If the file has become unusable, keep the previous ones."""
        try:
            user, self.password = read_proxy_credentials(self._auth_file)
        except ValueError as error:
            log.error("proxy_auth_file_unusable", error=str(error))
            return url
        self.encoded_credentials = b64encode(f"{user}:{self.password}".encode()).decode()
        # aiohttp encodes credentials in Latin-1, so this makes it send UTF-8.
        return url.with_user(user.encode().decode("latin-1")).with_password(self.password.encode().decode("latin-1"))
