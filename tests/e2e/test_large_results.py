"""Large and lost results on a real node: in TypeScript, on the command line, and in the SDK of 0.9.0."""

import json
import os
import subprocess
import sys

import pytest

from tests.harness.releases import release_tree
from tests.harness.typescript import install_packed, need_node, run
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

LARGE = "x" * 100_000
IN_NODE = """
const assert = require("node:assert/strict"), { Client, Worker } = require("wheelsched");
const flip = (data) => Buffer.from(data).reverse();
async function check(codec) {
  const client = new Client({ urls: process.argv[1], codec }), { jobs } = client;
  const worker = new Worker(client, {
    large: (job) => (job.log("working"), job.payload ? "x".repeat(job.payload) : () => {}),
    after: async (job) => (await job.upstream("first")).length,
    parents: async (job) => { for await (const child of job.iterateChildren()) return child.result.length; },
  }, { jobLogs: "always" }).on("error", () => {});
  const running = worker.run();
  for (const size of [100_000, 20_000_000]) {
    const done = await jobs.wait(await jobs.create("large", size));
    assert.ok(done.result === "x".repeat(size) && done.lastError === undefined);
    assert.equal((await jobs.logs(done))[0].lines.length, 1);
  }
  const lost = await jobs.wait(await jobs.create("large", 0));
  assert.throws(() => lost.result, /was not stored/);
  for await (const job of jobs.iterate({ queue: "large" }))
    if (job.resultSize) assert.throws(() => job.lastError ?? job.result, /jobs.get/);
  const flow = await jobs.create("flows", 200_000, { tasks: { first: { queue: "large" }, next: { queue: "after", after: ["first"] } } });
  assert.equal(await jobs.taskResult(await jobs.wait(flow), "next"), 200_000);
  const parent = await jobs.fanOut("parents", null, (block) => block.add("large", 200_000));
  assert.equal((await jobs.wait(parent)).result, 200_000);
  await Promise.all([worker.close(), running]);
  await client.close();
}
check().then(() => check({ encode: flip, decode: flip })).then(() => console.log("whole"));
"""


def succeed(client, **outcome):
    client.jobs.create("q")
    (claimed,) = client.claim("q", wait_s=60)
    client.complete(claimed.lease_token, **outcome)
    return claimed


def run_python(node, *arguments, tree=None):
    environment = os.environ | {"WHEELSCHED_URL": node.url}
    return subprocess.run([sys.executable, *arguments], cwd=tree, env=environment, capture_output=True, text=True, check=False)


def test_typescript_stores_and_reads_large_results(node, tmp_path):
    need_node()
    install_packed(tmp_path)
    assert run("node", "-e", IN_NODE, node.url, cwd=tmp_path).splitlines()[-1] == "whole"


def test_the_command_line_shows_a_large_result_and_fails_for_a_lost_one(node):
    with Client(node.url) as client:
        large, lost = succeed(client, result=LARGE), succeed(client, error={"type": "ResultRefused", "message": "no JSON"})
    for verb in ("get", "wait"):
        job = json.loads(run_python(node, "-m", "wheelsched", "jobs", verb, large.job_id, "--json").stdout)
        assert (job["result"], job.get("last_error"), job["idempotency_key"]) == (LARGE, None, large.idempotency_key)
    failed = run_python(node, "-m", "wheelsched", "jobs", "wait", lost.job_id)
    assert failed.returncode == 1 and "was not stored: no JSON" in failed.stderr


def test_the_python_sdk_of_0_9_0_raises_for_a_large_result(node):
    with Client(node.url) as client:
        job_id = succeed(client, result=LARGE).job_id
    program = f"""if True:
        from wheelsched.client import Client, Codec, CodecError
        for codec in (None, Codec(bytes, bytes)):
            try:
                print(Client(codec=codec).jobs.wait({job_id!r}).result)
            except CodecError:
                print("raised")
    """
    assert run_python(node, "-c", program, tree=release_tree("eba6943a")).stdout.split() == ["raised", "raised"]
