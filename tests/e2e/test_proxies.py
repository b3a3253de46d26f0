"""SDK workers behind real HAProxy and nginx, configured by the files in `conf/proxies/`. All traffic stays on loopback."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
import subprocess
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import pytest
from http_calls import Http, wait_until
from test_disk_full import disk, fill  # noqa: F401 (`disk` is a fixture)

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.isolation import interfaces_up
from tests.harness.proxies import PROXIES, Proxy
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.worker import App

pytestmark = [pytest.mark.linux, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

JOB_COUNT = 8
LEASE_S = 30
CUT_OFF_GROUP_ID = 54_321  # the Unix group by which the firewall knows the first node's sockets
DISK_BYTES = 512 * 2**20


@contextmanager
def proxy_before(node, folder, name, edits=()):
    """Run a proxy with the shipped configuration, changed by `edits` and pointed at `node`. Yield its port and certificate authority."""
    authority = Authority(folder)
    with Proxy(name, folder, authority, edits=edits) as proxy:
        proxy.route_to([node.url] * 3)
        yield proxy.port, authority


@pytest.mark.parametrize(
    ("name", "edits"),
    [
        # HAProxy resets idle connections after seconds. Have it do so while these short jobs run.
        pytest.param("haproxy", [("default-server", "default-server pool-purge-delay 100ms")], id="haproxy"),
        pytest.param("haproxy", [("mode http", "mode http\n    option http-server-close")], id="haproxy http-server-close"),
        pytest.param("haproxy", [("option forwardfor", "option httpclose")], id="haproxy httpclose without X-Forwarded-For"),
        pytest.param("nginx", [], id="nginx"),
    ],
)
async def test_no_job_runs_twice_behind_a_proxy(make_node, tmp_path, name, edits):
    node = make_node()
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


@pytest.mark.parametrize("name", PROXIES)
def test_a_proxy_sends_nothing_to_a_node_whose_certificate_has_another_issuer(make_node, tmp_path, name):
    certificate = Authority(tmp_path, "other").issue("node", "DNS:wheelsched", "IP:127.0.0.1")
    node = make_node(settings={"http.tls.cert_file": certificate.cert_file, "http.tls.key_file": certificate.key_file})
    node.start()
    with (
        proxy_before(node, tmp_path, name) as (port, authority),
        Client(f"https://127.0.0.1:{port}", ca_file=authority.ca_file, retries=0) as client,
        pytest.raises(OutcomeUnknown),
    ):
        client.jobs.create("mail")


async def until(condition):
    await asyncio.to_thread(wait_until, condition, timeout_s=120)


class Application:
    """A client and a worker that know only one proxy's address. Handlers wait for `may_finish`."""

    def __init__(self, queue, url, ca_file):
        self.queue, self.job_ids, self.runs, self.may_finish = queue, [], Counter(), asyncio.Event()
        self.client = AsyncClient(url, ca_file=ca_file)
        self.app = App(url, slots=JOB_COUNT, lease_s=LEASE_S, grace_s=1, ca_file=ca_file)

        @self.app.task(queue)
        async def work(job):
            self.runs[job.job_id] += 1
            await self.may_finish.wait()

    async def enqueue(self):
        self.job_ids.append((await self.client.jobs.create(self.queue)).job_id)

    async def poll_an_empty_queue(self):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                await self.client.request("POST", "/v1/queues/empty:claim", b'{"wait_s": 25}')

    async def check_that_each_job_succeeds_in_one_attempt(self):
        self.may_finish.set()
        await until(lambda: len(self.runs) == len(self.job_ids))
        for job in await asyncio.gather(*(self.client.jobs.wait(job_id, timeout_s=120) for job_id in self.job_ids)):
            assert (job.status, job.attempt) == ("SUCCEEDED", 1), self.queue
        assert self.runs == dict.fromkeys(self.job_ids, 1), self.queue


@asynccontextmanager
async def busy_behind_each_proxy(folder, data_folder):
    """Yield three nodes with TLS, and for each proxy an application that has running jobs and a backlog."""
    if os.geteuid() or not shutil.which("nft") or interfaces_up() != ["lo"]:
        pytest.skip("these faults need root, nftables and a network namespace that has only loopback")
    authority, data_dirs = Authority(folder), {name: data_folder / name for name in ("n1", "n2", "n3")}
    settings = {"http.behind_proxy": "true", "store.write_buffer_mib": 4}
    cluster = ClusterProcesses(folder, group_count=4, settings=settings, authority=authority, data_dirs=data_dirs)
    async with AsyncExitStack() as stack:
        cluster.nodes["n1"].group_id = CUT_OFF_GROUP_ID
        stack.callback(cluster.kill)
        await asyncio.to_thread(cluster.start)
        applications = []
        for name in PROXIES:
            proxy = stack.enter_context(await asyncio.to_thread(Proxy, name, folder, authority))
            await asyncio.to_thread(proxy.route_to, [node.url for node in cluster.nodes.values()])
            applications.append(application := Application(name, proxy.url, authority.ca_file))
            await stack.enter_async_context(application.client)
            for _ in range(2 * JOB_COUNT):
                await application.enqueue()
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        for application in applications:
            tasks.create_task(application.app.serve())
            stack.callback(application.app.stop)
            for _ in range(20):
                stack.callback(tasks.create_task(application.poll_an_empty_queue()).cancel)
        await until(lambda: all(len(application.runs) == JOB_COUNT for application in applications))
        yield cluster, applications


@contextmanager
def first_node_cut_off(cluster):
    """Drop all packets that the first node sends to its peers."""
    ports, table = ", ".join(map(str, cluster.peer_ports.values())), f"table inet cut_off_{os.getpid()}"
    rules = f"tcp sport {cluster.peer_ports['n1']} drop; meta skgid {CUT_OFF_GROUP_ID} tcp dport {{ {ports} }} drop;"
    subprocess.run(["nft", f"{table} {{ chain sent {{ type filter hook output priority 0; {rules} }}; }}"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", f"delete {table}"], check=True)


async def test_with_one_node_cut_off_no_create_fails_and_no_lease_is_lost(tmp_path):
    async with busy_behind_each_proxy(tmp_path, tmp_path) as (cluster, applications):
        with first_node_cut_off(cluster):
            async with asyncio.TaskGroup() as creates:
                for _ in range(LEASE_S + 5):  # Only heartbeats can keep a lease for this long.
                    for application in applications:
                        creates.create_task(application.enqueue())
                    await asyncio.sleep(1)
            async with AsyncClient(cluster.nodes["n1"].url, ca_file=tmp_path / "ca.pem", retries=0) as direct:
                with pytest.raises(Unavailable, match="send the heartbeat to another node"):
                    await direct.request("POST", "/v1/attempts:heartbeat", {"heartbeats": [{"token": "any"}]})
            await asyncio.gather(*(application.check_that_each_job_succeeds_in_one_attempt() for application in applications))


@pytest.mark.parametrize("disk", [DISK_BYTES], indirect=True)
async def test_with_all_disks_nearly_full_the_backlog_drains(tmp_path, disk):  # noqa: F811
    async with busy_behind_each_proxy(tmp_path, disk) as (cluster, applications):
        await asyncio.to_thread(fill, disk, DISK_BYTES * 8 // 100)
        await until(lambda: all("disk_low" in node.log() for node in cluster.nodes.values()))
        await until(lambda: "'nodes' has no server available" in (tmp_path / "haproxy.log").read_text())
        for application in applications:
            await application.check_that_each_job_succeeds_in_one_attempt()
            assert b'"n3"' in await application.client.request("GET", "/v1/cluster")
        assert await asyncio.to_thread(cluster.ask, "n1", "/readyz") is None


def test_a_backup_outlasts_the_timeout_of_each_proxy(tmp_path, call):
    cluster, authority = ClusterProcesses(tmp_path, group_count=1, settings={"cluster.snapshot_mib_per_s": 1}), Authority(tmp_path)
    try:
        cluster.start()
        urls, backup_ids = [node.url for node in cluster.nodes.values()], []
        with Client(urls, retries=20) as client:
            for _ in range(160):  # enough for the rate limit to pause the backup for four seconds
                client.jobs.create("mail", os.urandom(31_000).hex())
            for name in PROXIES:
                with Proxy(name, tmp_path, authority, edits=[("120s", "2s")]) as proxy:
                    proxy.route_to(urls)
                    code, out, error = call("backup", tmp_path / name, "--url", proxy.url, "--ca-file", authority.ca_file, "--json")
                assert code == 0, out + error
                assert call("verify", tmp_path / name)[0] == 0
                backup_ids.append(json.loads(out)["id"])
                for node in cluster.names:
                    assert [each["id"] for each in cluster.ask(node, f"/v1/backups?path={tmp_path / name}")["backups"]] == backup_ids[-1:]
            wait_until(lambda: all(each.encode() in client.request("GET", "/v1/audit") for each in backup_ids), timeout_s=30)
        assert "upstream timed out" in (tmp_path / "nginx.log").read_text()
    finally:
        cluster.kill()
