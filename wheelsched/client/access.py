"""By what a client gets in: the token it shows, the tenant it acts for, the certificate it believes and the one it shows."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from wheelsched.client.encoding import header_value
from wheelsched.core.limits import NAME_LENGTH_MAX
from wheelsched.core.masking import MaskedText, hides_frames
from wheelsched.core.tokens import tokens_of

if TYPE_CHECKING:
    import ssl


class AccessOptions(TypedDict, total=False):
    """Authentication and TLS options. Each defaults to the environment variable of the same name, such as `WHEELSCHED_TOKEN_FILE`.

    Attributes:
        token: The API token.
        token_file: A file whose first line is the token. It is read again after a 401, so rotating a token needs no restart.
        tenant: The tenant to use when the token is not tied to one.
        ca_file: The CA certificate (PEM) that signed the nodes' certificates, if the system does not trust it.
        cert_file: A client certificate and its key in one PEM file, for mutual TLS.
    """

    token: str | None
    token_file: str | os.PathLike[str] | None
    tenant: str | None
    ca_file: str | os.PathLike[str] | None
    cert_file: str | os.PathLike[str] | None


def mask_token(options: AccessOptions) -> None:
    """Mask the token in `options`, in place, because they stay in a frame or an object for as long as a worker runs."""
    if isinstance(token := options.get("token"), str):
        options["token"] = MaskedText(str.__str__(token))


class Access:
    """`AccessOptions` as they are in use; `token` "" where there is none. Raises ValueError for what cannot be used, without showing it."""

    @hides_frames
    def __init__(
        self,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        tenant: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        cert_file: str | os.PathLike[str] | None = None,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        if token is not None and token_file is not None:
            raise ValueError("token and token_file cannot be combined; pass only one of them")
        self.is_token_given = token is not None or token_file is not None
        if not self.is_token_given:
            token_file = environment.get("WHEELSCHED_TOKEN_FILE")
            token = None if token_file else environment.get("WHEELSCHED_TOKEN")
        self._token_file = token_file
        # Unlike `str`, `join` rejects bytes and a `SecretStr`, and it still accepts a lazy string.
        self.token: str = _read_token(token_file) if token_file else MaskedText("".join(token or ""))
        if self.token and not all("!" <= letter <= "~" for letter in self.token):
            raise ValueError("the token contains invalid characters; check it for spaces or a line break")
        if tenant == "":  # An unset variable of the caller would otherwise select the default tenant's jobs.
            raise ValueError("tenant is empty; give a tenant's name, or None")
        tenant = tenant or environment.get("WHEELSCHED_TENANT")
        self._tenant = header_value("tenant", tenant, length_max=NAME_LENGTH_MAX) if tenant else ""
        self._ca_file = ca_file or environment.get("WHEELSCHED_CA_FILE") or None
        self._cert_file = cert_file or environment.get("WHEELSCHED_CERT_FILE") or None
        self._tls: ssl.SSLContext | None = None
        self._tls_stamps: list[int] = []  # of the files, when they were read
        if self._ca_file or self._cert_file:
            _ = self.tls  # files that cannot be used are told at once

    def default_to_token_file(self, file: str) -> None:
        """Use `file` unless there is a token already. It is read with the first request that finds it, so it need not exist yet."""
        if not self.token:
            self._token_file = file

    def headers(self) -> dict[str, str]:
        """What every call says of itself."""
        found: dict[str, str] = {}
        if self.token or (self._token_file and self.renew("")):
            found["Authorization"] = MaskedText("Bearer " + self.token)
        if self._tenant:
            found["Wheelsched-Tenant"] = self._tenant
        return found

    def renew(self, refused: str) -> bool:
        """Whether there is another token than the one that was refused."""
        if self._token_file and self.token == refused:
            try:
                self.token = _read_token(self._token_file)
            except ValueError:
                return False  # it is being replaced, or gone: what the node said is what there is to say
        return self.token != refused

    @property
    def tls(self) -> ssl.SSLContext:
        """For calls over https, made anew when its files are: a certificate that is shown may live for a day. Ask for it with each call."""
        stamps = [_stamp(file) for file in (self._ca_file, self._cert_file) if file is not None]
        if self._tls is None or stamps != self._tls_stamps:
            self._tls_stamps = stamps
            try:
                self._tls = _context(self._ca_file, self._cert_file)
            except ValueError:
                if self._tls is None:
                    raise
                # Being replaced, or gone: what they held may still do.
        return self._tls


def _stamp(file: str | os.PathLike[str]) -> int:
    try:
        return os.stat(file).st_mtime_ns
    except OSError:
        return 0


def _context(ca_file: str | os.PathLike[str] | None, cert_file: str | os.PathLike[str] | None) -> ssl.SSLContext:
    import ssl  # many calls do without, and it takes longer to import than a call

    try:
        context = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise ValueError(f"ca_file {ca_file} cannot be used: {error.strerror or error}") from error
    # Python's strict default would reject an authority that was made by a plain `openssl req -x509`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if cert_file is not None:
        try:
            context.load_cert_chain(cert_file, password=_no_password)
        except (OSError, ValueError) as error:
            told = getattr(error, "strerror", None) or error
            raise ValueError(f"cert_file {cert_file} cannot be used: {told}; it must contain the certificate and its key") from error
    return context


def _read_token(file: str | os.PathLike[str]) -> str:
    try:
        return MaskedText(tokens_of(Path(file).read_bytes())[0])
    except OSError as error:
        raise ValueError(f"token_file {file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"token_file {file}: {error}") from None


def _no_password() -> str:
    raise ValueError("the key has a password; store it without one")
