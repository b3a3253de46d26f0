"""Load a host's secrets from `SECRETS_DIR/TENANT/HOST/`: one file per secret header, `client.pem`, `ca.pem` and `oauth2/NAME.json`.

The directory determines which host receives a secret, so someone who can create jobs cannot send it elsewhere. Files are read on first use
and again after `FRESH_S`, so a rotated secret takes effect without a restart.
"""

from __future__ import annotations

import re
import ssl
import time
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

import structlog

from wheelsched.core.limits import NAME_PATTERN
from wheelsched.core.text_files import STRAY_BYTE, TextFileReadError, decode
from wheelsched.executor.oauth_clients import CLIENT_FILE_BYTES_MAX, OAuthClient, parse_client
from wheelsched.runtime.allocator import RecordSizedSslObject

log = structlog.get_logger("wheelsched.executor")

FRESH_S: Final = 10.0
VALUE_BYTES_MAX: Final = 4 * 1024
_KNOWN_MAX: Final = 10_000
_CLIENT, _AUTHORITY = "client.pem", "ca.pem"
# OAuth clients have a subdirectory, because a job can have any one-line file of the host's own directory sent as a header.
_OAUTH: Final = "oauth2"
_NAME: Final = re.compile(NAME_PATTERN)
# The host becomes part of a path, so it must not escape the directory or exceed the length of a DNS name. IPv6 has no brackets.
_HOST: Final = re.compile(r"[a-z0-9:][a-z0-9:._-]{0,252}")


class CallbackSecretError(Exception):
    """A secret or certificate that the request needs is missing or invalid."""


@dataclass(frozen=True, slots=True)
class CallbackHostCredentials:
    """The secret header values and TLS settings of one host.

    `tls` is None if the system's CAs are used without a client certificate. `fault` says why the files are unusable, if they are.
    `oauth_clients` has the client of each secret that is a token, or the reason why its file is unusable.
    """

    values: Mapping[str, str] = field(default_factory=dict)
    tls: ssl.SSLContext | None = None
    fault: str = ""
    certificates: tuple[bytes | None, bytes | None] = (None, None)
    oauth_clients: Mapping[str, OAuthClient | str] = field(default_factory=dict)

    def value(self, name: str) -> str:
        """Return the value of a secret, or raise `CallbackSecretError`."""
        if name not in self.values:
            if isinstance(client := self.oauth_clients.get(name), str):
                raise CallbackSecretError(f"{_OAUTH}/{name}.json of this host cannot be used: {client}")
            if client is not None:
                raise CallbackSecretError(f"the secret {name} is an OAuth token, which can be sent only in the Authorization header")
            raise CallbackSecretError(f"there is no secret {name} for this host, or it is not one line of 1 to {VALUE_BYTES_MAX} bytes")
        return self.values[name]


_NOTHING: Final = CallbackHostCredentials()


class CallbackHostSecretCache:
    """A cache of the secrets directory, by tenant and host."""

    def __init__(self, folder: str, *, now_s: Callable[[], float] = time.monotonic) -> None:
        self._folder = Path(folder) if folder else None
        self._now_s = now_s
        self._known: dict[tuple[str, str], tuple[float, CallbackHostCredentials]] = {}

    def forget(self) -> None:
        """Expire all entries, so that their files are read again on next use."""
        self._known = {key: (0.0, host) for key, (_, host) in self._known.items()}

    def reread(self, tenant: str, host: str) -> CallbackHostCredentials:
        """Return the secrets for a host as they are now, even if the cached ones are still fresh."""
        if (known := self._known.get((tenant, host))) is not None:
            self._known[tenant, host] = (0.0, known[1])
        return self.get(tenant, host)

    def get(self, tenant: str, host: str) -> CallbackHostCredentials:
        """Return the secrets for a host, which must be in lower case. This reads a few small files, at most once every `FRESH_S`."""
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


def _read(folder: Path, before: CallbackHostCredentials) -> CallbackHostCredentials:
    """Load one host's secret header values and TLS certificates from `folder`.

    `before` is the result of the previous load. If the certificates are unchanged, its TLS context is reused. Connections are pooled by
    context, so a new context could not use the existing ones.
    """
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
    files = (folder / _OAUTH).glob("*.json") if _OAUTH in names else ()
    try:
        clients = {path.stem: _oauth_client(path) for path in files if path.stem not in names}
        certificates = (_content(folder / _CLIENT), _content(folder / _AUTHORITY))
        if certificates == before.certificates and not before.fault:
            return CallbackHostCredentials(values, before.tls, "", certificates, clients)
        return CallbackHostCredentials(values, _context(folder, *certificates), "", certificates, clients)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        return _unusable(folder, error)


def _oauth_client(path: Path) -> OAuthClient | str:
    try:
        return parse_client(_content(path, CLIENT_FILE_BYTES_MAX + 1) or b"")
    except OSError as error:
        return str(error.strerror)
    except ValueError as error:
        return str(error)


def _unusable(folder: Path, error: OSError | ValueError) -> CallbackHostCredentials:
    """Log that a host's files cannot be read or used, and return a `CallbackHostCredentials` that makes every request to the host fail.

    This happens, for example, when file descriptors run out. The host may have its own CA, so falling back to the system's CAs would be
    unsafe. The path appears in the log, but not in the job's error.
    """
    log.error("host_files_unusable", folder=str(folder), error=str(error))
    why = error.strerror if isinstance(error, OSError) else error
    return CallbackHostCredentials(fault=f"{_CLIENT} or {_AUTHORITY} of this host cannot be used: {why}")


@cache
def system_tls() -> ssl.SSLContext:
    """Return the default TLS context, which trusts the system's CAs. It is used for hosts that have no certificates configured."""
    return _new_context(None)


def _new_context(ca_file: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca_file)
    # Python's strict default would reject an authority that was made by a plain `openssl req -x509`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(("http/1.1",))
    context.sslobject_class = RecordSizedSslObject
    return context


def _context(folder: Path, client: bytes | None, authority: bytes | None) -> ssl.SSLContext | None:
    if client is None and authority is None:
        return None
    context = _new_context(None if authority is None else str(folder / _AUTHORITY))
    if client is not None:
        context.load_cert_chain(folder / _CLIENT, password="")  # without a password, OpenSSL would prompt on the terminal
    return context


def _value(path: Path) -> str | None:
    """Return a secret file's contents, or None if it is unreadable or not a valid header value."""
    try:
        # UTF-32 takes four bytes for a character. This reads enough to tell that a value is too long in any encoding.
        text = decode(data := _content(path, 4 * (VALUE_BYTES_MAX + 4)) or b"")
    except (OSError, TextFileReadError):
        return None
    if STRAY_BYTE.search(text) or (b"\0" in data and not data.startswith((BOM_UTF16_LE, BOM_UTF16_BE))):  # never guess an encoding
        return None
    text = text.removesuffix("\n").removesuffix("\r")
    return text if len(text.encode()) <= VALUE_BYTES_MAX and not any(letter < " " or letter == "\x7f" for letter in text) else None


def _content(path: Path, size: int = -1) -> bytes | None:
    """Return a file's bytes, or None if the file does not exist."""
    try:
        with path.open("rb") as file:
            return file.read(size)
    except FileNotFoundError:
        return None
