"""Steps whose results are blobs, on a real node: across both SDKs, in a pool process, and for the workers of 0.10.0."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.harness.releases import release_tree
from tests.harness.typescript import SDK, install_packed, need_node, run
from wheelsched.client import Client, Codec, JobFailed

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

RELEASE_0_10_0 = "4f4edf5c"
CODEC = Codec(lambda data: data[::-1], lambda data: data[::-1])
# Each worker takes the steps that the payload lists, and dies unless it was redriven. It then returns the results' first letters and sizes.
IN_PYTHON = """
from wheelsched.client import Codec
from wheelsched.worker import App, Fatal

app = App(codec=Codec(lambda data: data[::-1], lambda data: data[::-1]))


@app.task("q", processes=True)
def handle(job):
    results = [job.step_blocking(f"{at}", lambda: "p" * size) for at, size in enumerate(job.payload)]
    if not job.attempt_base:
        raise Fatal("try again")
    return [[result[0], len(result)] for result in results]
"""
IN_NODE = """
const { Client, FatalError, Worker } = require("wheelsched");
const flip = (data) => Buffer.from(data).reverse();
const client = new Client({ codec: { encode: flip, decode: flip } });
new Worker(client, {
  async q(job) {
    const results = [];
    for (const [at, size] of job.payload.entries()) results.push(await job.step(`${at}`, () => "t".repeat(size)));
    if (!job.attemptBase) throw new FatalError("try again");
    return results.map((result) => [result[0], result.length]);
  },
}).on("error", () => {}).run();
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    need_node()
    folder = tmp_path_factory.mktemp("programs")
    install_packed(folder)
    (folder / "steps.py").write_text(IN_PYTHON)
    return folder


@contextmanager
def worker(node, folder, language, **environment):
    command = ["node", "-e", IN_NODE] if language == "typescript" else [sys.executable, "-m", "wheelsched.worker", "steps:app"]
    with subprocess.Popen(command, cwd=folder, env=os.environ | {"WHEELSCHED_URL": node.url} | environment) as process:
        try:
            yield
        finally:
            process.terminate()


def error_of(client, job):
    with pytest.raises(JobFailed):
        client.jobs.wait(job, timeout_s=120)
    return client.jobs.get(job.job_id).last_error


@pytest.mark.parametrize(("first", "second"), [("python", "typescript"), ("typescript", "python")])
def test_one_sdk_continues_from_the_blobs_of_the_other(node, programs, first, second):
    sizes = [5, 2_000_000, *[2_000] * 40]
    with Client(node.url, codec=CODEC) as client:
        job = client.jobs.create("q", sizes)
        with worker(node, programs, first):
            assert error_of(client, job)["type"].endswith(("Fatal", "FatalError"))
        assert len(client.jobs.get(job.job_id).checkpoint_raw) < 11_000
        assert json.loads(client.request("GET", f"/v1/jobs/{job.job_id}/result?blob=1"))[0] == "wheelsched.codec"
        client.jobs.redrive(job.job_id)
        with worker(node, programs, second):
            assert client.jobs.wait(job, timeout_s=120).result == [[first[0], size] for size in sizes]


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_a_worker_of_0_10_0_raises_at_a_step_that_is_a_blob(node, programs, tmp_path, language):
    tree = release_tree(RELEASE_0_10_0)
    if language == "typescript":
        source, package = tree / "sdk/typescript", tmp_path / "node_modules/wheelsched"
        options = ("--noCheck", "--typeRoots", SDK / "node_modules/@types", "--outDir", package / "dist")
        run(SDK / "node_modules/.bin/tsc", "-p", source, *options, cwd=tmp_path)
        shutil.copy(source / "package.json", package)
    (tmp_path / "steps.py").write_text(IN_PYTHON)
    with Client(node.url, codec=CODEC) as client:
        job = client.jobs.create("q", [100_000], retry={"max_attempts": 1})
        with worker(node, programs, "typescript"):
            error_of(client, job)
        client.jobs.redrive(job.job_id)
        with worker(node, tmp_path, language, PYTHONPATH=str(tree)):
            assert error_of(client, job)["type"] == "TypeError"
