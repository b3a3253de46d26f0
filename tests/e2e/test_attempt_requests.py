"""Crosses each request of an attempt with a proxy's 401, 404 and 502 and a node's restart, in both SDKs and Celery.

One job is stuck at each request while the faults follow one another. Afterwards, every job must succeed in its first attempt.
"""

import asyncio
import shlex
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from sdk.conformance.proxy import _Response
from tests.harness import typescript
from tests.harness.celery_proxy import Proxy, running_proxy
from tests.harness.celery_workers import Shop, broker_url, running_script, wait_for
from tests.harness.links import free_ports
from wheelsched.client import Client

# How often each request must meet each fault. Six is more than a client retries by itself.
SDK_TRIES = {"blob": 1, "acknowledge": 6, "checkpoint": 6, "release": 6, "upstream": 6, "children": 6, "heartbeat": 1, "complete": 1}
CELERY_TRIES = dict.fromkeys(("blob", "acknowledge", "release", "heartbeat", "complete"), 1)
TABLE = {"python": SDK_TRIES, "typescript": SDK_TRIES, "celery": CELERY_TRIES}
LARGE = "x" * 100_000

PYTHON = """
import asyncio, os
from wheelsched.worker import App, Snooze

app = App(lease_s=300, slots=20)

@app.task("python")
async def handle(job):
    match job.payload:
        case "acknowledge": await job.acknowledge()
        case "checkpoint": await job.step("charge", lambda: 1)
        case "release" if not job.redelivered: raise Snooze(0, count=False)
        case "upstream": await job.upstream("only")
        case "children": [child async for child in job.iterate_children()]
    while job.payload == "heartbeat" and not os.path.exists("open-all"):
        await asyncio.sleep(0.5, job.progress(1))

app.run()
"""
TYPESCRIPT = """
const { Client, Snooze, Worker } = require("./sdk");

async function typescript(job) {
  if (job.payload === "acknowledge") await job.acknowledge();
  if (job.payload === "checkpoint") await job.step("charge", () => 1);
  if (job.payload === "release" && !job.redelivered) throw new Snooze(0, { count: false });
  if (job.payload === "upstream") await job.upstream("only");
  if (job.payload === "children") for await (const child of job.iterateChildren());
  while (job.payload === "heartbeat" && !require("node:fs").existsSync("open-all")) {
    await require("node:timers/promises").setTimeout(500, job.updateProgress(1));
  }
}
new Worker(new Client(), { typescript }, { leaseS: 300, concurrency: 20 }).run();
"""


class ErrorPages(Proxy):
    """Responds to an attempt's requests with `fault` if that is a status, and counts the requests that meet each fault."""

    def __init__(self, node_url):
        super().__init__(node_url)
        self.fault, self.tries = 401, Counter()
        self.holds_blobs = self.has_held_blob = False

    async def _respond(self, node_url, request, body, calls):
        while self.holds_blobs and calls[0].kind == "blob" and self.fault != "restart":
            self.has_held_blob = True
            await asyncio.sleep(0.05)
        fault, kinds = self.fault, {call.kind for call in calls} - {"claim", "other"}
        if "Wheelsched-Lease" in request.headers:
            kinds = {"children" if "parent" in request.query else "upstream"}
        self.tries.update((fault, kind) for kind in kinds)
        if kinds and isinstance(fault, int):
            return _Response(fault, b"<h1>Error</h1>", {"Content-Type": "text/html"})
        return await super()._respond(node_url, request, body, calls)


def create_jobs(client, queue):
    for payload in ("acknowledge", "checkpoint", "release", "heartbeat", "complete"):
        client.jobs.create(queue, payload)
    client.jobs.create("flows", "upstream", tasks={"only": {"queue": queue}})
    client.jobs.close(client.jobs.create(queue, "children", wait_for_children=True).job_id)


@pytest.mark.timeout(600)
def test_no_request_uses_an_attempt_while_the_lease_holds(make_node, tmp_path):
    typescript.need_node()
    sources = typescript.SDK.glob("src/**/*.ts")
    typescript.run("node_modules/.bin/esbuild", *sources, "--format=cjs", f"--outdir={tmp_path}/sdk", cwd=typescript.SDK)
    node = make_node(command=("dev", "--data-dir", str(tmp_path / "n1"), "--port", str(free_ports(1)[0])))
    with ExitStack() as stack:
        client = stack.enter_context(Client(node.start(), retries=20))
        proxies = {runtime: stack.enter_context(running_proxy(node.url, ErrorPages)) for runtime in TABLE}
        for runtime, command in {"python": [sys.executable, "-c", PYTHON], "typescript": ["node", "-e", TYPESCRIPT]}.items():
            create_jobs(client, runtime)
            stack.enter_context(running_script(shlex.join(command), tmp_path, WHEELSCHED_URL=proxies[runtime].urls[0]))
        shop = stack.enter_context(Shop(broker_url(node.url), tmp_path, broker_transport_options={"lease_s": 90}))
        shop.start_worker(pool="threads", concurrency=4, url=proxies["celery"].url)
        shop.send("mark", "acknowledge")
        shop.send("block", "complete", 0)

        def unmet(fault):
            return {
                (runtime, kind)
                for runtime in TABLE
                for kind, count in TABLE[runtime].items()
                if proxies[runtime].tries[fault, kind] < count and (fault != "restart" or kind != "blob" or runtime == "celery")
            }

        for fault in (401, 404, 502, "restart"):
            if fault == "restart":
                proxies["celery"].holds_blobs = True  # Celery downloads a blob only right after its claim.
                shop.send("measure", LARGE)
                wait_for(lambda: proxies["celery"].has_held_blob, "the download")
                node.kill()
            for proxy in proxies.values():
                proxy.fault = fault
            if fault != "restart":
                shop.send("measure", LARGE)  # A worker snoozes a job whose blob it cannot download.
                client.jobs.create("python", LARGE)
                client.jobs.create("typescript", LARGE)
            try:
                wait_for(lambda fault=fault: not unmet(fault), "every request to be sent again")
            finally:
                print(f"requests that have not outlasted the {fault}: {unmet(fault)}")
        node.start()
        shop.let_go("all")
        jobs = [client.jobs.wait(job, timeout_s=120) for job in client.jobs.iterate() if job.queue in TABLE]
    assert Counter((job.queue, job.attempt) for job in jobs) == {("python", 1): 10, ("typescript", 1): 10, ("celery", 1): 6}
