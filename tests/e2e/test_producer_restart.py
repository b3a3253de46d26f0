"""Producers of every kind ride out the restart of a single node."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.links import free_ports
from tests.harness.typescript import install_packed, need_node
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

# Even the shorter outage outlasts a fixed number of retries. It leaves a busy machine time to start the node within the deadline.
OUTAGE_S = 20 if os.environ.get("WHEELSCHED_TEST_ALL") else 7
TYPESCRIPT = """
const { jobs } = new (require("wheelsched").Client)({ urls: process.argv[1] });
let count = 0;
const creating = [], create = () => creating.push(jobs.create("typescript", { args: [count++] }));
const timer = setInterval(() => Array.from({ length: 1 + (count % 3) }, create), 100);
process.stdin.resume().on("end", () => {
  clearInterval(timer);
  Promise.all(creating).then(() => console.log(count));
});
"""


def test_a_restart_raises_no_error_and_duplicates_no_job(make_node, tmp_path):
    need_node()
    (project := tmp_path / "project").mkdir()
    install_packed(project)
    node = make_node(command=("dev", "--data-dir", str(tmp_path / "n1"), "--port", str(free_ports(1)[0])))
    url, program = node.start(), Path(__file__).with_name("programs") / "steady_producer.py"
    commands = {kind: [sys.executable, "-P", program, kind, url] for kind in ("python", "django", "celery")}
    commands["typescript"] = ["node", "-e", TYPESCRIPT, url]
    with ExitStack() as stack:
        client, producers = stack.enter_context(Client(url)), {}
        for kind, command in commands.items():
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            producers[kind] = stack.enter_context(subprocess.Popen(command, cwd=project, text=True, **pipes))
            stack.callback(producers[kind].kill)

        def numbers_of(kind):
            return sorted(job.payload["args"][0] for job in client.jobs.iterate(queue=kind))

        def wait_for_more_jobs():
            for kind, producer in producers.items():
                count = len(numbers_of(kind)) + 5
                while len(numbers_of(kind)) < count and producer.poll() is None:
                    time.sleep(0.2)

        wait_for_more_jobs()
        node.terminate()
        time.sleep(OUTAGE_S)
        node.start()
        wait_until(client.ready, timeout_s=120)
        outputs = {kind: producer.communicate("") for kind, producer in producers.items()}
        for kind, (count, log) in outputs.items():
            assert producers[kind].returncode == 0, log
            assert numbers_of(kind) == list(range(int(count))), kind
            # The Python and Django programs each have two clients.
            assert log.count("enqueueing waits up to 30 s") == (2 if kind in ("python", "django") else 1), log
            print(kind, count)
