"""Finds the node's certificates and CAs whose renewal is overdue, and logs each of them once a day."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from time import time
from typing import Final

import structlog

from wheelsched.core.instants import format_instant
from wheelsched.runtime.certificates import CertificateValidity, read_validities

SCAN_INTERVAL_S: Final = 60.0
LOG_INTERVAL_S: Final = 86_400
FILES_MAX: Final = 20
REMEDY: Final = "renew it, or remove it if it is no longer needed"
_CALLBACK_FILES: Final = ("*/*/client.pem", "*/*/ca.pem")

log = structlog.get_logger(__name__)


class CertificateWatch:
    """Watches the certificates that the node's ports have loaded, and those for callbacks in `secrets_dir`.

    Each TLS port adds a function to `ports` that returns the certificates which it uses now.
    """

    def __init__(self, secrets_dir: str) -> None:
        self.ports: list[Callable[[], Iterable[CertificateValidity]]] = []
        self._secrets_dir = secrets_dir
        self._parsed: dict[tuple[Path, int], tuple[CertificateValidity, ...]] = {}  # by file and the time of its last change
        self._overdue_for_callbacks: list[CertificateValidity] = []
        self._logged_at_s: dict[CertificateValidity, float] = {}

    def of_ports(self) -> list[CertificateValidity]:
        return [certificate for read in self.ports for certificate in read()]

    def check(self) -> dict[str, str]:
        """Return a description of each file that has an overdue certificate, and log those that were not logged in the last day."""
        now_s, found = time(), {}
        overdue = _select_overdue(self.of_ports()) + self._overdue_for_callbacks
        self._logged_at_s = {each: at_s for each, at_s in self._logged_at_s.items() if now_s - at_s < LOG_INTERVAL_S}
        for certificate in overdue:
            expires_at = format_instant(certificate.end_s * 1_000)
            verb = "expires" if certificate.end_s > now_s else "expired"
            found[certificate.file] = f"a certificate in {certificate.file} {verb} at {expires_at}; {REMEDY}"
            if certificate not in self._logged_at_s:
                self._logged_at_s[certificate] = now_s
                log.warning("certificate_expires", file=certificate.file, expires_at=expires_at, remedy=REMEDY)
        return found

    async def run(self) -> None:
        """Keep reading the certificates for callbacks, which only the callback processes load."""
        while self._secrets_dir:
            with suppress(OSError):
                self._overdue_for_callbacks = await asyncio.to_thread(self._scan)
            await asyncio.sleep(SCAN_INTERVAL_S)

    def _scan(self) -> list[CertificateValidity]:
        earlier, self._parsed = self._parsed, {}
        for pattern in _CALLBACK_FILES:
            for path in Path(self._secrets_dir).glob(pattern):
                with suppress(OSError):
                    key = path, path.stat().st_ctime_ns
                    self._parsed[key] = earlier.get(key) or read_validities(str(path), is_authority=path.name == "ca.pem")
        return _select_overdue([certificate for parsed in self._parsed.values() for certificate in parsed])


def _select_overdue(certificates: list[CertificateValidity]) -> list[CertificateValidity]:
    """Return the overdue certificate that expires first in each file, for the `FILES_MAX` most urgent files."""
    now_s = time()
    by_file: dict[str, CertificateValidity] = {}
    in_use = _without_retired(certificates, now_s)
    for certificate in sorted((each for each in in_use if each.is_renewal_overdue(now_s)), key=lambda each: each.end_s):
        by_file.setdefault(certificate.file, certificate)
    return list(by_file.values())[:FILES_MAX]


def _without_retired(certificates: list[CertificateValidity], now_s: float) -> list[CertificateValidity]:
    """Leave out each expired CA that another in its file has outlived. A bundle needs one valid CA, but a chain needs all its links."""
    last_end_s = {each.file: each.end_s for each in sorted(certificates, key=lambda each: each.end_s) if each.is_authority}
    return [each for each in certificates if not each.is_authority or each.end_s >= min(now_s, last_end_s[each.file])]
