"""Crowds of callbacks go to Apache, in which every connection occupies a worker until its first request."""

import shutil
import socket
import subprocess
import time
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from http_calls import Http, wait_until

from tests.harness.certificates import Authority
from wheelsched.core.instants import format_instant

CONFIG = """
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule alias_module /usr/lib/apache2/modules/mod_alias.so
LoadModule ssl_module /usr/lib/apache2/modules/mod_ssl.so
ServerName 127.0.0.1
Listen 127.0.0.1:{port}
PidFile apache.pid
ErrorLog errors.log
CustomLog access.log %m
User nobody
Group nogroup
StartServers 2
MaxRequestWorkers 50
SSLEngine on
SSLCertificateFile {certificate}
Redirect 204 /
"""


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("apache2"), reason="needs Debian's apache2-bin")
def test_apache_with_50_workers_serves_visitors_until_each_crowd_is_due(make_node, tmp_path):
    authority = Authority(tmp_path)
    (secrets := tmp_path / "secrets/default/127.0.0.1").mkdir(parents=True)
    shutil.copy(authority.ca_file, secrets)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (tmp_path / "apache.conf").write_text(CONFIG.format(port=port, certificate=authority.issue("apache", "IP:127.0.0.1").both_file))
    apache = subprocess.Popen(["apache2", "-d", tmp_path, "-f", "apache.conf", "-DFOREGROUND"], start_new_session=True)

    def visit():
        """Return how long a request took, and how many connections Apache had before it."""
        began_s = time.monotonic()
        count = Path("/proc/net/tcp").read_text().count(f":{port:04X} 01 ")
        with closing(HTTPSConnection("127.0.0.1", port, context=authority.client_context(), timeout=30)) as visitor:
            visitor.request("GET", "/")
            assert visitor.getresponse().status == 204
        return time.monotonic() - began_s, count

    try:
        with Http(make_node(settings={"executor.secrets_dir": tmp_path / "secrets"}).start()) as http:
            for total in (150, 300, 450):
                due_s, visits = int(time.time()) + 15, []
                job = {
                    "queue": "q",
                    "run_at": format_instant(due_s * 1_000),
                    "target": {"type": "http", "url": f"https://127.0.0.1:{port}/"},
                }
                http.post("/v1/jobs:batch", {"jobs": [job] * 150})
                time.sleep(max(due_s - 5 - time.time(), 0))  # Apache closes the previous crowd's connections meanwhile
                while time.time() < due_s - 0.2:
                    visits.append(visit())
                    time.sleep(0.1)
                slowest_s, connection_count = map(max, zip(*visits, strict=True))
                print(f"{connection_count} connections were opened ahead, and the slowest visit took {slowest_s:.2f} s")
                assert 0 < connection_count <= 10
                wait_until(lambda: (tmp_path / "access.log").read_text().count("POST") == total, timeout_s=90)  # noqa: B023
    finally:
        apache.terminate()
        apache.wait()
