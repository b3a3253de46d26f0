"""Authorities and certificates for tests, made by openssl."""

from __future__ import annotations

import re
import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

_KEY: Final = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


def need_openssl() -> None:
    """Skip the test without it. What macOS has under that name is LibreSSL, which lacks options and writes other keys."""
    if not re.match(r"OpenSSL [3-9]", subprocess.getoutput("openssl version")):
        pytest.skip("no OpenSSL 3 to make certificates with")


@dataclass(frozen=True)
class Certificate:
    """Files, PEM. `both_file` holds certificate and key, as clients take them."""

    cert_file: str
    key_file: str
    both_file: str


class Authority:
    """`ca_file` is what to believe."""

    def __init__(self, folder: Path, name: str = "ca") -> None:
        need_openssl()
        self._folder, self._name = folder, name
        self.ca_file = str(folder / f"{name}.pem")
        own = ("-subj", f"/CN={name}", "-days", "2", "-addext", "keyUsage=critical,keyCertSign")
        self._openssl("req", "-x509", *_KEY, "-keyout", f"{name}.key", "-out", self.ca_file, *own)

    def issue(self, file: str, *names: str, days: int = 2) -> Certificate:
        """A certificate for `names` (`DNS:n1`, `IP:127.0.0.1`) in `file`.pem and its key beside it; below 0 days it is over."""
        made = Certificate(str(self._folder / f"{file}.pem"), str(self._folder / f"{file}.key"), str(self._folder / f"{file}.both.pem"))
        # All that stricter Pythons look for (3.13 and later).
        extensions = self._folder / f"{file}.ext"
        extensions.write_text(
            f"subjectAltName={','.join(names)}\nbasicConstraints=critical,CA:false\nsubjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid\n"
        )
        self._openssl("req", "-new", *_KEY, "-keyout", made.key_file, "-out", f"{file}.csr", "-subj", "/O=test")
        signing = ("-CA", self.ca_file, "-CAkey", f"{self._name}.key", "-extfile", str(extensions), "-days", str(days))
        self._openssl("x509", "-req", "-in", f"{file}.csr", *signing, "-out", made.cert_file)
        Path(made.both_file).write_bytes(Path(made.cert_file).read_bytes() + Path(made.key_file).read_bytes())
        return made

    def client_context(self, shown: Certificate | None = None) -> ssl.SSLContext:
        """For a client that believes this authority, and shows a certificate or none."""
        context = ssl.create_default_context(cafile=self.ca_file)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if shown is not None:
            context.load_cert_chain(shown.cert_file, shown.key_file)
        return context

    def _openssl(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self._folder, check=True, capture_output=True)
