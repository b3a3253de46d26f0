"""What the operator laid down for a host: `SECRETS_DIR/TENANT/HOST/` with a file for each secret header, `client.pem` and `ca.pem`.

Whose folder it is decides who gets what lies in it, so whoever may create jobs cannot send a secret elsewhere. The files are read when the
host is called, and again once they are `FRESH_S` old: a rotated secret arrives without a restart.
"""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

import structlog

from wheelsched.core.limits import NAME_PATTERN

log = structlog.get_logger("wheelsched.executor")

FRESH_S: Final = 10.0
VALUE_BYTES_MAX: Final = 4 * 1024
_KNOWN_MAX: Final = 10_000
_CLIENT, _AUTHORITY = "client.pem", "ca.pem"
_NAME: Final = re.compile(NAME_PATTERN)
# A host is part of a path here: nothing that leads elsewhere, or is longer than a name may be. IPv6 has no brackets.
_HOST: Final = re.compile(r"[a-z0-9:][a-z0-9:._-]{0,252}")


class SecretMissing(Exception):
    """What the call needs is not there, or no such thing."""


@dataclass(frozen=True, slots=True)
class HostSecrets:
    """`tls`: None for the system's authorities and no certificate of our own; `fault`: what is wrong with the files it is made of."""

    values: Mapping[str, str] = field(default_factory=dict)
    tls: ssl.SSLContext | None = None
    fault: str = ""
    certificates: tuple[bytes | None, bytes | None] = (None, None)

    def value(self, name: str) -> str:
        """Raises SecretMissing."""
        if name not in self.values:
            raise SecretMissing(f"there is no secret {name} for this host, or it is not one line of 1 to {VALUE_BYTES_MAX} bytes")
        return self.values[name]


_NOTHING: Final = HostSecrets()


class HostSecretStore:
    def __init__(self, folder: str, *, now_s: Callable[[], float] = time.monotonic) -> None:
        self._folder = Path(folder) if folder else None
        self._now_s = now_s
        self._known: dict[tuple[str, str], tuple[float, HostSecrets]] = {}

    def forget(self) -> None:
        """Read everything anew when it is needed next."""
        self._known = {key: (0.0, host) for key, (_, host) in self._known.items()}

    def get(self, tenant: str, host: str) -> HostSecrets:
        """What is known of a host in lower case. Reads a few small files at most every `FRESH_S`."""
        if self._folder is None or not _HOST.fullmatch(host):
            return _NOTHING
        key, now_s = (tenant, host), self._now_s()
        until_s, known = self._known.get(key, (0.0, _NOTHING))
        if until_s <= now_s:
            if len(self._known) >= _KNOWN_MAX:
                self._known = {}
            known = _read(self._folder / tenant / host, known)
            self._known[key] = (now_s + FRESH_S, known)
        return known


def _read(folder: Path, before: HostSecrets) -> HostSecrets:
    """The folder as it is now, with the TLS context of `before` if its files are the same: connections are kept for each context."""
    try:
        names = [path.name for path in folder.iterdir()]
    except FileNotFoundError:  # most hosts have none
        return _NOTHING
    except OSError as error:
        return _unusable(folder, error)
    values = {}
    for name in names:
        if _NAME.fullmatch(name) and not name.endswith(".pem") and (value := _value(folder / name)):
            values[name] = value
    try:
        certificates = (_content(folder / _CLIENT), _content(folder / _AUTHORITY))
        if certificates == before.certificates and not before.fault:
            return HostSecrets(values, before.tls, certificates=certificates)
        return HostSecrets(values, _context(folder, *certificates), "", certificates)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        return _unusable(folder, error)


def _unusable(folder: Path, error: OSError | ValueError) -> HostSecrets:
    """Never called without them, for want of open files say: a host with an authority of its own is not to be believed by that of anybody
    else. The log names the file, the job does not."""
    log.error("host_files_unusable", folder=str(folder), error=str(error))
    why = error.strerror if isinstance(error, OSError) else error
    return HostSecrets(fault=f"{_CLIENT} or {_AUTHORITY} of this host cannot be used: {why}")


@cache
def system_tls() -> ssl.SSLContext:
    """Return the TLS context for hosts without files of their own."""
    return _new_context(None)


def _new_context(ca_file: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca_file)
    # Python 3.13 changed both defaults. Trust the same authorities on every version, also one made by a plain `openssl req -x509`.
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(("http/1.1",))
    return context


def _context(folder: Path, client: bytes | None, authority: bytes | None) -> ssl.SSLContext | None:
    if client is None and authority is None:
        return None
    context = _new_context(None if authority is None else str(folder / _AUTHORITY))
    if client is not None:
        context.load_cert_chain(folder / _CLIENT, password="")  # without one it would ask at the terminal
    return context


def _value(path: Path) -> str | None:
    """None for what is no value of a header."""
    try:
        text = (_content(path, VALUE_BYTES_MAX + 3) or b"").decode()
    except (OSError, UnicodeDecodeError):
        return None
    text = text.removesuffix("\n").removesuffix("\r")
    return text if len(text.encode()) <= VALUE_BYTES_MAX and not any(letter < " " or letter == "\x7f" for letter in text) else None


def _content(path: Path, size: int = -1) -> bytes | None:
    """None where there is no such file."""
    try:
        with path.open("rb") as file:
            return file.read(size)
    except FileNotFoundError:
        return None
