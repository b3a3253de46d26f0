"""Reads the validity periods of the certificates in a PEM file, and decides when a renewal is overdue."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

from wheelsched.core.text_files import TextFileReadError, read_bytes

NOTICE_S: Final = 14 * 86_400
# Automatic renewal usually begins when a third of the lifetime is left, so a short-lived certificate is overdue only after that.
NOTICE_SHARE_MAX: Final = 0.25

_VERSION: Final = 0xA0
_GENERALIZED_TIME: Final = 0x18
_PEM_BYTES_MAX: Final = 16 * 1024 * 1024


class CertificateValidity(NamedTuple):
    """The period in which one of a file's certificates is valid, in Unix seconds. `is_authority` says that the file lists trusted CAs."""

    file: str
    start_s: int
    end_s: int
    is_authority: bool = False

    def is_renewal_overdue(self, now_s: float) -> bool:
        return self.end_s - now_s < min(NOTICE_S, NOTICE_SHARE_MAX * max(self.end_s - self.start_s, 0))


def earliest_end_s(certificates: Iterable[CertificateValidity]) -> int:
    """Return the earliest expiry, or 0 if there is no certificate."""
    return min((each.end_s for each in certificates), default=0)


def read_validities(file: str, *, is_authority: bool = False) -> tuple[CertificateValidity, ...]:
    """Return the validity of each certificate in a PEM file, skipping whatever cannot be read."""
    try:
        text = read_bytes(file, bytes_max=_PEM_BYTES_MAX).decode("latin-1")
    except (OSError, ValueError, TextFileReadError):
        return ()
    found = []
    for pem in re.findall(f"{ssl.PEM_HEADER}[^-]*{ssl.PEM_FOOTER}", text):
        with suppress(ValueError, IndexError):
            found.append(CertificateValidity(file, *_parse_validity(pem), is_authority))
    return tuple(found)


def _parse_validity(pem: str) -> tuple[int, int]:
    """Return one certificate's start and expiry (RFC 5280, 4.1). The standard library reports only those of a peer's."""
    ((_, certificate),) = _elements(ssl.PEM_cert_to_DER_cert(pem))
    (_, content), *_ = _elements(certificate)
    # After the optional version come the serial number, the algorithm, the issuer and the validity.
    start, end = _elements([value for tag, value in _elements(content) if tag != _VERSION][3])
    return _parse_time(*start), _parse_time(*end)


def _parse_time(tag: int, value: bytes) -> int:
    text = value.decode()
    if tag != _GENERALIZED_TIME:
        text = ("19" if text >= "50" else "20") + text
    return int(datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and content of each element in a DER-encoded sequence."""
    found, at = [], 0
    while at < len(der):
        tag, size = der[at], der[at + 1]
        at += 2
        if size & 0x80:
            digits = size & 0x7F
            size = int.from_bytes(der[at : at + digits], "big")
            at += digits
        found.append((tag, der[at : at + size]))
        at += size
    return found
