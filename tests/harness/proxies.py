"""Runs real HAProxy and nginx on loopback, with the files in `conf/proxies/`."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import pytest

from tests.harness.certificates import Authority
from tests.harness.links import free_ports

CONF: Final = Path(__file__).resolve().parents[2] / "conf/proxies"
PROXIES: Final = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
START_S_MAX: Final = 120


def haproxy_command(folder: Path, text: str) -> list[str]:
    (folder / "haproxy.cfg").write_text(text)
    return ["-db", "-f", str(folder / "haproxy.cfg")]


def nginx_command(folder: Path, text: str) -> list[str]:
    temporary = "".join(f"{kind}_temp_path {folder / kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; master_process off; pid {folder / 'pid'}; events {{}} http {{ access_log off; {temporary}\n{text} }}"
    (folder / "nginx.conf").write_text(main)
    return ["-e", "stderr", "-c", str(folder / "nginx.conf")]


def without_tls_to_nodes(text: str) -> str:
    """Change a shipped file as its comment says to for nodes that have no `http.tls`."""
    return re.sub(r"(?m)^ +(proxy_ssl_|default-server .*ssl ).*\n", "", text).replace("proxy_pass https:", "proxy_pass http:")


class Proxy:
    """One of `PROXIES`, which listens at `url` once `route_to` has been called. `edits` are replacements in its file."""

    def __init__(
        self, name: str, folder: Path, authority: Authority, *, host: str = "localhost", edits: Sequence[tuple[str, str]] = ()
    ) -> None:
        program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
        if program is None:
            pytest.skip(f"{name} is not installed (on Debian: apt-get install {name})")
        self._name, self._program, self._folder = name, program, folder
        (self.port,) = free_ports(1)
        self.url = f"https://{host}:{self.port}"
        self._text, count = re.subn(r"(bind|listen) :?8443", rf"\1 127.0.0.1:{self.port}", (CONF / PROXIES[name]).read_text())
        assert count == 1
        certificate = authority.issue(name, f"DNS:{host}", "IP:127.0.0.1")
        for old, new in (("/etc/wheelsched/proxy.pem", certificate.both_file), ("/etc/wheelsched/ca.pem", authority.ca_file), *edits):
            assert old in self._text
            self._text = self._text.replace(old, new)
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def route_to(self, node_urls: Sequence[str]) -> None:
        """Start or restart the proxy, with these nodes in place of the file's examples."""

        def servers(first: re.Match[str]) -> str:
            return "".join(
                first[0].replace(" n1 ", f" n{number} ").replace("n1.example.org:8080", url.partition("://")[2])
                for number, url in enumerate(node_urls, 1)
            )

        text = re.sub(r".*n1\.example\.org.*\n", servers, re.sub(r".*n[23]\.example\.org.*\n", "", self._text))
        assert "example.org" not in text
        if node_urls[0].startswith("http:"):
            text = without_tls_to_nodes(text)
        self.stop()
        arguments = (nginx_command if self._name == "nginx" else haproxy_command)(self._folder, text)
        log_path = self._folder / f"{self._name}.log"
        with log_path.open("a") as log:
            self._process = subprocess.Popen([self._program, *arguments], stdout=log, stderr=log)
        give_up = time.monotonic() + START_S_MAX
        while self._process.poll() is None and time.monotonic() < give_up:
            with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.02)
        raise RuntimeError(f"{self._name} did not start:\n{log_path.read_text()[-2000:]}")

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
