"""Creates certificate authorities and certificates for tests, with `openssl`."""

from __future__ import annotations

import re
import ssl
import subprocess
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest

_KEY: Final = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


def need_openssl() -> None:
    """Skip the test unless OpenSSL 3 or later is installed. macOS's `openssl` is LibreSSL, which has other options and key formats."""
    if not re.match(r"OpenSSL [3-9]", subprocess.getoutput("openssl version")):
        pytest.skip("no OpenSSL 3 to make certificates with")


@dataclass(frozen=True)
class Certificate:
    """The paths of a certificate's PEM files. `both_file` holds the certificate and its key, which is the form that clients take."""

    cert_file: str
    key_file: str
    both_file: str

    def server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.both_file)
        return context


class Authority:
    """A certificate authority. `ca_file` is the path of its root certificate."""

    def __init__(self, folder: Path, name: str = "ca", *, is_plain: bool = False) -> None:
        """With `is_plain`, omit the key usage, as `openssl req -x509` does by default. Strict verification rejects such an authority."""
        need_openssl()
        self._folder, self._name = folder, name
        self.ca_file = str(folder / f"{name}.pem")
        own = ("-subj", f"/CN={name}", "-days", "2")
        if not is_plain:
            own += ("-addext", "keyUsage=critical,keyCertSign")
        self._openssl("req", "-x509", *_KEY, "-keyout", f"{name}.key", "-out", self.ca_file, *own)

    def issue(self, file: str, *names: str, days: int = 2, usage: str = "") -> Certificate:
        """Issue a certificate for `names`, such as `DNS:n1` or `IP:127.0.0.1`, into `<file>.pem` and `<file>.key`.

        With a negative `days`, the certificate has already expired. `usage` restricts it, for example to `serverAuth`.
        """
        made = Certificate(str(self._folder / f"{file}.pem"), str(self._folder / f"{file}.key"), str(self._folder / f"{file}.both.pem"))
        # By default, Python verifies certificates strictly, and requires these extensions.
        extensions = self._folder / f"{file}.ext"
        extensions.write_text(
            f"subjectAltName={','.join(names)}\nbasicConstraints=critical,CA:false\nsubjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid\n"
            + (f"extendedKeyUsage={usage}\n" if usage else "")
        )
        self._openssl("req", "-new", *_KEY, "-keyout", made.key_file, "-out", f"{file}.csr", "-subj", "/O=test")
        signing = ("-CA", self.ca_file, "-CAkey", f"{self._name}.key", "-extfile", str(extensions), "-days", str(days))
        self._openssl("x509", "-req", "-in", f"{file}.csr", *signing, "-out", made.cert_file)
        Path(made.both_file).write_bytes(Path(made.cert_file).read_bytes() + Path(made.key_file).read_bytes())
        return made

    def backdate(self, file: str, *, age: timedelta, left: timedelta) -> None:
        """Sign the certificate that was issued as `file` again, as if that had happened `age` ago. It then expires in `left`."""
        (self._folder / "index").write_text("")
        (self._folder / "ca.cnf").write_text("[own]\ndatabase=index\nserial=serial\npolicy=names\n[names]\norganizationName=optional\n")
        start, end = (f"{datetime.now(UTC) + offset:%Y%m%d%H%M%SZ}" for offset in (-age, left))
        options = f"-batch -notext -config ca.cnf -name own -md sha256 -rand_serial -outdir . -startdate {start} -enddate {end}"
        files = f"-cert {self._name}.pem -keyfile {self._name}.key -extfile {file}.ext -in {file}.csr -out {file}.pem"
        self._openssl("ca", *options.split(), *files.split())

    def client_context(self, shown: Certificate | None = None) -> ssl.SSLContext:
        """Return a client's TLS context that trusts this authority and presents the certificate `shown`, if there is one."""
        context = ssl.create_default_context(cafile=self.ca_file)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if shown is not None:
            context.load_cert_chain(shown.cert_file, shown.key_file)
        return context

    def _openssl(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self._folder, check=True, capture_output=True)
