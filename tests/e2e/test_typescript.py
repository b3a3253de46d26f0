"""The TypeScript SDK as a user gets it, packed and installed in an empty project, against real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sdk.conformance import check_worker
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.fan_out_kills import check_fan_out_with_kills
from tests.harness.pages import ROOT, blocks_of
from tests.harness.process import MakeNode, NodeProcess
from tests.harness.typescript import SDK, holding_dist, install_packed, need_node, run
from tests.integration.sdk.test_codec import recording_proxy
from tests.integration.sdk.test_tasks import working
from tests.support.vault import CARD
from wheelsched.client import AsyncClient, Client, Codec
from wheelsched.core.errors import OutcomeUnknown, StaleLease
from wheelsched.core.tokens import new_token
from wheelsched.worker import App, Job

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

LARGE = {"text": "é" * 100_000, "id": 2**63 - 1}
# In CommonJS, whereas the manual's examples are ES modules. It passes each job's payload to a Python handler, and returns the result.
RELAY = """
const { Client, Worker, byName } = require("wheelsched");
const client = new Client();
async function relay({ payload }) {
  const job = await client.jobs.create("python", payload, { name: "describe" });
  return { inTypeScript: typeof payload.id, inPython: (await client.jobs.wait(job)).result };
}
new Worker(client, { typescript: byName({ relay, other: () => "the wrong handler" }) }).run();
"""
# Creates and runs three jobs, each of which needs a heartbeat to finish. It takes the client's options as JSON.
ROUND_TRIP = """
const { setTimeout: sleep } = require("node:timers/promises");
const { Client, Worker } = require("wheelsched");
const client = new Client(JSON.parse(process.argv[1]));
async function trip(job) {
  job.updateProgress("sent with a heartbeat");
  while (!(await client.jobs.get(job)).progress) await sleep(20);
  return job.payload;
}
Promise.all([0, 1, 2].map((number) => client.jobs.create("trip", number))).then(async (jobs) => {
  const worker = new Worker(client, { trip }).on("error", (error) => console.log(error.message.replaceAll("\\n", " ")));
  worker.run();
  const finished = await Promise.all(jobs.map((job) => client.jobs.wait(job)));
  await worker.close();
  console.log(finished.map((job) => job.result).join());
});
"""
# One handler blocks the event loop for longer than the lease, while another process enqueues a job that has a single attempt.
BLOCKING = """
import { execFileSync } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Worker } from "wheelsched";
const client = new Client();
const enqueue = `new (require("wheelsched").Client)().jobs.create("blocking", "second", { retry: { maxAttempts: 1 } })`;
let second;
async function blocking({ payload }) {
  if (payload === "second") return "ran";
  while (!(await client.queues.get("blocking")).waitingWorkers) await sleep(20);
  second = execFileSync("node", ["-e", `${enqueue}.then((job) => setTimeout(console.log, 4500, job.jobId))`]).toString().trim();
}
async function main() {
  const worker = new Worker(client, { blocking }, { leaseS: 4 }).on("error", (error) => console.log(error.message));
  worker.run();
  await client.jobs.wait(await client.jobs.create("blocking", "first"));
  console.log((await client.jobs.wait(second)).result);
  await worker.close();
}
main();
"""
# Starts a debounce, a key's interval, a pause and a retry period, as `start_timed_options` does in Python.
TIMED_OPTIONS = """
const client = new (require("wheelsched").Client)({ retries: 20 });
async function main() {
  await client.queues.put("ts-paced", { ratePerKeyPerS: 1 / 8 });
  const { pause } = await client.queues.pause("ts-paused", { forS: 8 });
  if (!pause.until) throw new Error("the pause has no end");
  for (const queue of ["ts-paced", "ts-paced", "ts-paused"]) await client.jobs.create(queue, null, { jobKey: "k" });
  await client.jobs.create("ts-debounced", null, { jobKey: "k", onConflict: "replace", delayS: 3600, maxDelayS: 8 });
  await client.jobs.create("ts-retried", null, { retry: { forS: 8, initialBackoffS: 0.2, maxBackoffS: 0.2 } });
}
main();
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project with nothing but the package, and the programs from `sdk/typescript/test`."""
    need_node()
    folder = tmp_path_factory.mktemp("project")
    install_packed(folder)
    with holding_dist():
        run(SDK / "node_modules/.bin/tsc", "-p", "test", "--outDir", folder, cwd=SDK)
    return folder


@pytest.fixture
def url(node: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> str:
    """The node's URL, which programs also find in their environment."""
    monkeypatch.setenv("WHEELSCHED_URL", node.url)
    return node.url


@contextmanager
def started(*arguments: str, cwd: Path, **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(["node", *arguments], cwd=cwd, stdout=subprocess.PIPE, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_examples_in_the_manual_compile_and_run(project: Path, url: str) -> None:
    assert [path.name for path in (project / "node_modules").glob("[!.]*")] == ["wheelsched"]
    names = []
    for block in blocks_of(ROOT / "docs/guides/typescript.md"):
        names.append(block.text.partition("\n")[0].removeprefix("// "))
        (project / names[-1]).write_text(block.text, encoding="utf-8")
    types = ("--typeRoots", SDK / "node_modules/@types")  # The package's declarations must refer to Node's types themselves.
    run(SDK / "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "--target", "es2026", *types, *names, cwd=project)
    with started("worker.mjs", cwd=project) as worker:
        printed = [run("node", name.replace(".mts", ".mjs"), cwd=project) for name in names if name != "worker.mts"]
        worker.terminate()
        assert "sent to ada" in worker.communicate(timeout=120)[0]
        assert worker.returncode == 0
    assert "".join(printed).splitlines() == ["sent to ada", "sent to zoe", "called for ada"]
    with Client(url) as client:
        assert [job.payload for job in client.jobs.list(queue="mail", status="CANCELLED")] == [{"to": "eve"}] * 2
        assert {"bob", "kim", "lee"} <= {job.payload["to"] for job in client.jobs.list(queue="mail")}
        assert client.schedules.get("digest").time_zone == "Europe/Berlin"
        (call,) = client.jobs.list(queue="loans")
        assert (call.payload, call.labels) == ({"args": ["2027-03-01"]}, {"task": "loans.due_date"})


def test_the_client_and_the_worker_work_with_a_real_node(project: Path, url: str) -> None:
    assert "\n# fail 0\n" in run("node", "--test-reporter=tap", "real-node.js", cwd=project)


def test_jobs_sleep_and_wait_for_signals_on_a_real_node(project: Path, url: str) -> None:
    assert "\n# fail 0\n" in run("node", "--test-reporter=tap", "real-waits.js", cwd=project)


async def test_named_jobs_blobs_and_large_integers_pass_both_ways(project: Path, url: str) -> None:
    app = App()

    @app.task("python", name="describe")
    async def describe(job: Job) -> list[Any]:
        return [job.payload == LARGE, job.payload_ref is not None, job.payload["id"] - 1]

    @App().task("typescript", name="relay")
    async def relay(job: Job) -> Any:
        raise AssertionError("only TypeScript runs this queue")

    serving = asyncio.create_task(app.serve())
    try:
        with started("-e", RELAY, cwd=project):
            result = await relay.wait(await relay.create(LARGE), timeout_s=240)
    finally:
        app.stop()
        await serving
    assert result == {"inTypeScript": "bigint", "inPython": [True, True, 2**63 - 2]}


@pytest.mark.slow
def test_the_worker_passes_the_conformance_suite(project: Path) -> None:
    report = check_worker(["node", str(project / "conformance-worker.js")])
    assert report.passed, str(report)


@pytest.mark.slow
def test_every_job_is_completed_when_a_node_is_killed_under_load(project: Path, tmp_path: Path) -> None:
    cluster = ClusterProcesses(tmp_path, group_count=4)
    try:
        cluster.start()
        urls = [node.url for node in cluster.nodes.values()]
        with started("load.js", cwd=project, stdin=subprocess.PIPE, env=os.environ | {"WHEELSCHED_URL": ",".join(urls)}) as load:
            assert load.stdout is not None and load.stdout.readline() == "loaded\n"
            cluster.nodes["n1"].kill()
            count = int(load.communicate(timeout=400)[0])
        with Client(urls[1:], retries=20) as client:
            jobs = list(client.jobs.iterate(queue="load"))
    finally:
        cluster.kill()
    assert count >= 400
    assert sorted((job.payload, job.status, job.result) for job in jobs) == [(number, "SUCCEEDED", number) for number in range(count)]


def start_timed_options(client: Client) -> None:
    client.queues.put("py-paced", rate_per_key_per_s=1 / 8)
    client.queues.pause("py-paused", for_s=8)
    for queue in ("py-paced", "py-paced", "py-paused"):
        client.jobs.create(queue, job_key="k")
    client.jobs.create("py-debounced", job_key="k", on_conflict="replace", delay_s=3_600, max_delay_s=8)
    client.jobs.create("py-retried", retry={"for_s": 8, "initial_backoff_s": 0.2, "max_backoff_s": 0.2})


@pytest.mark.slow
def test_debounces_key_rates_pauses_and_retry_periods_from_both_sdks_outlast_a_killed_node(project: Path, tmp_path: Path) -> None:
    cluster, period = ClusterProcesses(tmp_path, group_count=4), timedelta(seconds=8)
    queues = [f"{sdk}-{name}" for sdk in ("py", "ts") for name in ("paced", "paused", "debounced", "retried")]
    try:
        cluster.start()
        cluster.wait("format 3", lambda: all((cluster.ask(name, "/v1/cluster", 30) or {}).get("format", 0) >= 3 for name in cluster.names))
        with Client([node.url for node in cluster.nodes.values()], retries=20) as client:

            def work() -> bool:
                with suppress(OutcomeUnknown, StaleLease):
                    for job in client.claim(queues, jobs_max=10, wait_s=0.5, lease_s=20):
                        client.complete(job.lease_token, "retryable_failure" if "retried" in job.queue else "succeeded")
                return all(job.finished_at for job in client.jobs.list().items)

            began = datetime.now(UTC)
            run("node", "-e", TIMED_OPTIONS.replace("retries", f'urls: "{cluster.nodes["n2"].url}", retries'), cwd=project)
            start_timed_options(client)
            work()
            cluster.nodes["n1"].kill()
            cluster.wait("the end of all jobs", work, 240)
            jobs = {queue: client.jobs.list(queue=queue).items for queue in queues}
    finally:
        cluster.kill()
    for sdk in ("py", "ts"):
        (first, second), (paused,), (debounced,), (retried,) = (jobs[queue] for queue in queues if queue.startswith(sdk))
        assert abs(second.started_at - first.started_at) >= period
        assert paused.started_at >= began + period - timedelta(milliseconds=1)
        assert debounced.created_at < debounced.fire_at <= debounced.created_at + period
        assert retried.status == "DEAD" and retried.finished_at - retried.started_at >= period


def test_a_fan_out_ends_once_although_nodes_and_workers_are_killed(project: Path, tmp_path: Path) -> None:
    check_fan_out_with_kills(["node", "fan-out.js"], project, tmp_path)


def test_a_worker_without_its_thread_file_warns_and_still_sends_heartbeats(project: Path, url: str, tmp_path: Path) -> None:
    """A bundler that takes the CommonJS build leaves that file behind."""
    shutil.copytree(project / "node_modules", tmp_path / "node_modules", ignore=shutil.ignore_patterns("heartbeat-thread-main.js"))
    warning, *results = run("node", "-e", ROUND_TRIP, "{}", cwd=tmp_path).splitlines()
    assert "no thread could be started" in warning and results[-1] == "0,1,2"


@pytest.mark.parametrize("build", ["module", "commonjs", "module bundle", "commonjs bundle"])
def test_every_kind_of_build_keeps_a_job_that_arrives_while_the_event_loop_is_blocked(project: Path, url: str, build: str) -> None:
    source = (
        BLOCKING if "module" in build else re.sub(r"import (\{.*\}) from (.*);", r"const \1 = require(\2);", BLOCKING.replace(" as ", ": "))
    )
    program = project / f"blocking.{'mjs' if 'module' in build else 'cjs'}"
    program.write_text(source)
    if "bundle" in build:
        options = ("--bundle", "--platform=node", "--minify", f"--format={'esm' if 'module' in build else 'cjs'}")
        run(SDK / "node_modules/.bin/esbuild", program, *options, f"--outfile=bundle{program.suffix}", cwd=project)
        program = program.with_stem("bundle")
    assert run("node", program, cwd=project).splitlines() == ["ran"]


def test_requests_and_heartbeats_use_the_token_and_mutual_tls(project: Path, make_node: MakeNode, tmp_path: Path) -> None:
    authority, token_file = Authority(tmp_path), tmp_path / "token"
    served, shown = authority.issue("node", "IP:127.0.0.1"), authority.issue("client", "DNS:client")
    token_file.write_text(new_token())
    tls = {"http.tls.cert_file": served.cert_file, "http.tls.key_file": served.key_file, "http.tls.client_ca_file": authority.ca_file}
    url = make_node(settings={"auth.mode": "token", "auth.admin_token_file": token_file, **tls}).start()
    options = {"urls": url, "tokenFile": str(token_file), "certFile": shown.both_file}
    assert run("node", "-e", ROUND_TRIP, json.dumps(options | {"caFile": authority.ca_file}), cwd=project).splitlines()[-1] == "0,1,2"
    with pytest.raises(RuntimeError, match=r"cannot connect to https://.*certificate"):
        run("node", "-e", ROUND_TRIP, json.dumps(options | {"retries": 0}), cwd=project)


async def test_python_and_typescript_read_each_others_encrypted_data(project: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cipher = AESGCM(bytes(32))
    codec = Codec(
        lambda data: (nonce := os.urandom(12)) + cipher.encrypt(nonce, data, None), lambda data: cipher.decrypt(data[:12], data[12:], None)
    )
    async with recording_proxy(url) as (proxied, streams), AsyncClient(proxied, codec=codec) as client:
        monkeypatch.setenv("WHEELSCHED_URL", proxied)
        app = App(codec=codec)
        app.task("python")(lambda job: job.payload.strip())
        half_done = await client.jobs.create("echo", "the step must not run again")
        (claimed,) = await client.claim("echo", wait_s=30)
        await client.checkpoint(claimed.lease_token, {"steps": {"charge": {"card": CARD}}})
        await client.release(claimed.lease_token)
        large = await client.jobs.create("echo", CARD + " " * 60_000)
        async with working(app):
            printed = await asyncio.to_thread(run, "node", "codec.js", cwd=project)
        assert [(await client.jobs.wait(job)).result for job in (half_done, large)] == [CARD] * 2
    traffic = b"".join(streams)
    assert b'"readable"' in traffic and CARD.encode() not in traffic and "no thread" not in printed


def test_fan_outs_that_fill_every_slot_and_the_quota_still_finish(project: Path, url: str) -> None:
    program = """
    const { Client, Worker } = require("wheelsched");
    const client = new Client(), totals = [];
    async function addChildren(parent) {
      for (const _ of [1, 2, 3]) await parent.addMany(Array(50).fill({ queue: "children" }));
    }
    const monthly = (_, signal) => client.jobs.fanOut("parents", null, addChildren, { signal });
    const parents = (job) => void (totals.push(job.children.succeeded) === 4 && worker.close());
    const worker = new Worker(client, { monthly, parents, children() {} }, { concurrency: 4 });
    worker.run().then(() => console.log(totals.join()));
    """
    with Client(url) as client:
        client.tenants.put("default", max_pending=100)
        client.jobs.create_many([{"queue": "monthly", "retry": {"max_attempts": 1}}] * 4)
    assert run("node", "-e", program, cwd=project) == "150,150,150,150\n"
