"""SDK workers behind real HAProxy and nginx, configured by the files in `conf/proxies/`. All traffic stays on loopback."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import socket
import subprocess
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from http_calls import Http, wait_until

from tests.harness.certificates import Authority
from tests.harness.links import free_ports
from wheelsched.worker import App

pytestmark = [pytest.mark.linux, pytest.mark.blocking_allowed]

CONF = Path(__file__).parents[2] / "conf/proxies"
JOB_COUNT = 8


def haproxy_command(folder, text):
    (folder / "haproxy.cfg").write_text(text)
    return ["-db", "-f", str(folder / "haproxy.cfg")]


def nginx_command(folder, text):
    temporary = "".join(f"{kind}_temp_path {folder / kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; master_process off; pid {folder / 'pid'}; events {{}} http {{ access_log off; {temporary}\n{text} }}"
    (folder / "nginx.conf").write_text(main)
    return ["-e", "stderr", "-c", str(folder / "nginx.conf")]


PROXIES = {"haproxy": ("haproxy.cfg", haproxy_command), "nginx": ("nginx.conf", nginx_command)}


@contextmanager
def proxy_before(node, folder, name, edits=()):
    """Run a proxy with the shipped configuration, changed by `edits` and pointed at `node`. Yield its port and certificate authority."""
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip(f"{name} is not installed (on Debian: apt-get install {name})")
    file, command = PROXIES[name]
    (port,), authority = free_ports(1), Authority(folder)
    text, server_count = re.subn(r"n\d\.example\.org:8080", node.url.removeprefix("http://"), (CONF / file).read_text())
    assert server_count == len(re.findall(r"^ +server ", text, re.MULTILINE)) == 3
    text, listener_count = re.subn(r"(bind|listen) :?8443", rf"\1 127.0.0.1:{port}", text)
    assert listener_count == 1
    for old, new in (("/etc/wheelsched/proxy.pem", authority.issue("proxy", "IP:127.0.0.1").both_file), *edits):
        assert old in text
        text = text.replace(old, new)

    def is_listening():
        assert process.poll() is None, f"{name} did not start"
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    with subprocess.Popen([program, *command(folder, text)]) as process:
        try:
            wait_until(is_listening, timeout_s=30)
            yield port, authority
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("name", "edits", "behind_proxy"),
    [
        # HAProxy resets idle connections after seconds. Have it do so while these short jobs run.
        pytest.param("haproxy", [("default-server", "default-server pool-purge-delay 100ms")], False, id="haproxy"),
        pytest.param("haproxy", [("mode http", "mode http\n    option http-server-close")], False, id="haproxy http-server-close"),
        pytest.param("haproxy", [("option forwardfor", "option httpclose")], True, id="haproxy httpclose without X-Forwarded-For"),
        pytest.param("nginx", [], False, id="nginx"),
    ],
)
async def test_no_job_runs_twice_behind_a_proxy(make_node, tmp_path, name, edits, behind_proxy):
    node = make_node(settings={"http.behind_proxy": str(behind_proxy).lower()})
    runs = Counter()

    async def work(job):
        runs[job.job_id] += 1
        await asyncio.sleep(1)

    with Http(node.start()) as http, proxy_before(node, tmp_path, name, edits) as (port, authority):
        job_ids = [http.create()["job_id"] for _ in range(JOB_COUNT)]
        apps = [App(f"https://127.0.0.1:{port}", slots=1, ca_file=authority.ca_file) for _ in range(JOB_COUNT)]
        async with asyncio.timeout(60), asyncio.TaskGroup() as workers:
            for app in apps:
                app.task("mail")(work)
                workers.create_task(app.serve())
            while len(http.get("/v1/jobs?status=SUCCEEDED")["jobs"]) < JOB_COUNT:  # noqa: ASYNC110  # only the node knows
                await asyncio.sleep(0.1)
            for app in apps:
                app.stop()
        assert runs == dict.fromkeys(job_ids, 1)
        for job_id in job_ids:
            assert [attempt["outcome"] for attempt in http.get(f"/v1/jobs/{job_id}/attempts")["attempts"]] == ["succeeded"]


@pytest.mark.parametrize("name", PROXIES)
def test_a_proxy_passes_on_that_a_waiting_client_hung_up(node, http, tmp_path, name):
    with proxy_before(node, tmp_path, name) as (port, authority):
        with authority.client_context().wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1") as client:
            client.sendall(b'POST /v1/queues/mail:claim HTTP/1.1\r\nHost: node\r\nContent-Length: 13\r\n\r\n{"wait_s":60}')
            wait_until(lambda: http.get("/status")["waiters"] == 1, timeout_s=30)
        wait_until(lambda: http.get("/status")["waiters"] == 0, timeout_s=30)
        http.create()
        assert [job["attempt"] for job in http.claim(wait_s=30)] == [1]
