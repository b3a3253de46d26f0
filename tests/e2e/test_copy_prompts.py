"""Runs `jobs copy` with one id in a real terminal, where a script must not meet a prompt that 0.7.0 did not have."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.harness.process import NodeProcess
from wheelsched.client import Client

pytestmark = pytest.mark.linux


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = NodeProcess(tmp_path_factory.mktemp("prompts") / "node")
    node.start()
    yield node
    node.kill()


def run_in_terminal(arguments, typed):
    """Return the exit code and the screen. The input ends with Ctrl-D, so an unexpected prompt aborts the command."""
    screen, terminal = os.openpty()
    command = [sys.executable, "-m", "wheelsched.cli", *arguments]
    with subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal) as process:
        os.close(terminal)
        os.write(screen, typed.encode() + b"\x04")
        shown = b""
        with suppress(OSError):  # Linux reports the end of a terminal as an error.
            while piece := os.read(screen, 4_096):
                shown += piece
    os.close(screen)
    return process.returncode, shown.decode()


@pytest.mark.parametrize(
    ("status", "options", "typed", "code", "prompts", "statuses"),
    [
        ("DEAD", ["--no-discard", "--json"], "", 0, 0, ["DEAD", "QUEUED"]),
        ("DEAD", ["--discard"], "", 0, 0, ["QUEUED"]),
        ("CANCELLED", [], "", 0, 0, ["CANCELLED", "QUEUED"]),
        ("DEAD", [], "\n", 1, 1, ["DEAD"]),
        ("DEAD", [], "y\nn\n", 0, 2, ["DEAD", "QUEUED"]),
    ],
)
def test_a_dropped_field_is_always_named_but_prompts_only_if_the_command_would_offer_to_discard(
    node, tmp_path, status, options, typed, code, prompts, statuses
):
    queue = f"q{tmp_path.name[-1]}"
    with Client(node.url) as client:
        original = client.jobs.create(queue, {"to": "ada", "cents": 500})
        if status == "DEAD":
            client.complete(client.claim(queue, wait_s=30)[0].lease_token, "fatal_failure", error="failed")
        else:
            client.jobs.cancel(original.job_id)
        arguments = ["jobs", "copy", original.job_id, "--payload", '{"to": "eve"}', "--url", node.url, *options]
        exit_code, shown = run_in_terminal(arguments, typed)
        assert (exit_code, shown.count("[y/N]")) == (code, prompts), shown
        assert "the copy lacks cents" in shown
        assert [job.status for job in client.jobs.list(queue=queue)] == statuses
