"""With a codec and default settings, nothing of a payload reaches a node's files, whatever its handler does with it."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.typescript import install_packed, need_node
from tests.support.markers import files_with, new_marker
from wheelsched.client import Client, Codec, JobFailed

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

MARKER, CONTROL = new_marker("payload"), new_marker("label")
PYTHON = """
import logging, structlog
from wheelsched.client import Codec
from wheelsched.worker import App, Fatal, Job, Retry

app = App(codec=Codec(lambda data: data[::-1], lambda data: data[::-1]))

def fail(job):
    how, card = job.payload
    logging.getLogger("shop").warning("charging %s", card)
    structlog.get_logger().warning("charging", card=card)
    job.log(card)
    job.step_blocking(card, lambda: card)
    if how == "error":
        int(card)
    if how == "fatal":
        raise Fatal({"type": card, "message": card})
    if how == "retry":
        raise Retry(error=card)
    if how == "unsaved":
        job.step_blocking((card + "!") * 20_000, lambda: card)
    if how == "result":
        return {card: type(card, (), {})()}
    try:
        {}[card]
    except KeyError as error:
        error.add_note(card)
        raise ExceptionGroup(card, [SyntaxError(card, ("file", 1, 1, card))]) from error

app.task("thread")(fail)
app.task("process", processes=True)(fail)

@app.task("typed")
def typed(job: Job[tuple[str, int]]): ...
"""
TYPESCRIPT = """
const { Client, FatalError, RetryError, Worker } = require("wheelsched");
const reverse = (data) => Buffer.from(data).reverse();
async function typescript(job) {
  const [how, card] = job.payload;
  job.log(card);
  await job.step(card, () => card);
  if (how === "error") BigInt(card);
  if (how === "fatal") throw new FatalError(`declined\\n    at ${card}`);
  if (how === "retry") throw new RetryError(card, { afterS: 0 });
  if (how === "unsaved") await job.step(`${card}!`.repeat(20_000), () => card);
  if (how === "result") return { toJSON: () => BigInt(card) };
  if (how === "text") throw card;
  const cause = Object.assign(new Error(`first\\n    at ${card}`), { code: card });
  void cause.stack;
  cause.message = "rewritten";
  throw new AggregateError([card, new Error(card)], card, { cause });
}
new Worker(new Client({ codec: { encode: reverse, decode: reverse } }), { typescript }).run();
"""
BOTH = {"unsaved": "CheckpointNotSaved", "result": "ResultRefused"}
IN_PYTHON = BOTH | {"error": "ValueError", "group": "ExceptionGroup"}
IN_PYTHON |= {"fatal": "wheelsched.worker.outcomes.Fatal", "retry": "wheelsched.worker.outcomes.Retry"}
IN_TYPESCRIPT = BOTH | {"error": "SyntaxError", "group": "AggregateError", "fatal": "FatalError", "retry": "RetryError", "text": "Error"}
ERROR_TYPES = {"thread": IN_PYTHON, "process": IN_PYTHON, "typed": {"error": "InvalidPayload"}, "typescript": IN_TYPESCRIPT}


def last_error(client, job):
    try:
        return client.jobs.wait(job, timeout_s=240).last_error
    except JobFailed as failure:
        return failure.job.last_error


def test_a_marker_is_in_no_file_of_any_node_after_failures_log_lines_and_steps(tmp_path):
    need_node()
    (project := tmp_path / "project").mkdir()
    install_packed(project)
    (project / "shop.py").write_text(PYTHON)
    commands = {"python": [sys.executable, "-m", "wheelsched.worker", "shop:app"], "typescript": ["node", "-e", TYPESCRIPT]}
    cluster = ClusterProcesses(tmp_path / "cluster", group_count=1)
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        urls = [node.url for node in cluster.nodes.values()]
        for name, command in commands.items():
            log = stack.enter_context((project / f"{name}.log").open("w"))
            worker = subprocess.Popen(command, cwd=project, env=os.environ | {"WHEELSCHED_URL": ",".join(urls)}, stdout=log, stderr=log)
            stack.enter_context(worker)
            stack.callback(worker.kill)
        client = stack.enter_context(Client(urls, codec=Codec(lambda data: data[::-1], lambda data: data[::-1])))
        options = {"retry": {"max_attempts": 1}, "labels": {"control": CONTROL}}
        jobs = {(queue, how): client.jobs.create(queue, [how, MARKER], **options) for queue in ERROR_TYPES for how in ERROR_TYPES[queue]}
        errors = {key: last_error(client, job) for key, job in jobs.items()}
        cluster.wait_applied()
        assert files_with(MARKER, cluster.folder) == []
        assert all(files_with(CONTROL, node.data_dir) for node in cluster.nodes.values())
        assert client.jobs.get(jobs["typescript", "error"].job_id).checkpoint == {"steps": {MARKER: MARKER}}

    assert {key: error["type"] for key, error in errors.items()} == {(queue, how): ERROR_TYPES[queue][how] for queue, how in jobs}
    assert all("    int(card)\n" in errors[queue, "error"]["traceback"] for queue in ("thread", "process"))
    assert "at typescript" in errors["typescript", "error"]["traceback"]
    assert f"invalid literal for int() with base 10: '{MARKER}'" in (project / "python.log").read_text()
    assert f"Cannot convert {MARKER} to a BigInt" in (project / "typescript.log").read_text()
