"""A stopping node ends the tasks that use its store before it closes the store."""

import subprocess
import sys

import pytest

# The patched step reads the store in every turn of the event loop, so it cannot miss the moment after the store has closed.
# `tune_gc` runs once the signal handlers are installed, so it is patched to send the SIGHUP that starts a reload.
PROGRAM = """
import asyncio, runpy, signal, sys
from unittest.mock import patch

async def stop_and_keep_reading(*arguments):
    print("reading")
    signal.raise_signal(signal.SIGTERM)
    while True:
        arguments[-1].store.get("meta", b"missing")
        await asyncio.sleep(0)

hang_up = patch("wheelsched.cli.processes.serve.tune_gc", lambda: signal.raise_signal(signal.SIGHUP))
with patch(sys.argv.pop(), stop_and_keep_reading), hang_up:
    runpy.run_module("wheelsched.cli", run_name="__main__")
"""


@pytest.mark.parametrize("step", ["sibling_auto_join.add_sibling_processes", "config_reload.ConfigReloadHandler._read_again"])
def test_sigterm_during_a_background_step_exits_cleanly(tmp_path, step):
    command = [sys.executable, "-c", PROGRAM, "dev", "--port", "0", "--data-dir", tmp_path / "data", f"wheelsched.node.{step}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert (done.returncode, "reading" in done.stdout, "Traceback" in done.stderr) == (0, True, False), done.stderr
