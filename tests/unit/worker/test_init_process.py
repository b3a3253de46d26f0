"""The worker command as process 1, and beside native code that handles signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.fake_server import FakeServer
from tests.unit.worker.test_stopping import until
from wheelsched.worker.host import system

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

UNSHARE = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--pid", "--fork", "--kill-child", "--mount-proc"]


@contextmanager
def as_process_1(server, folder, source):
    """Run the worker command in a PID namespace of its own. Yield `unshare`, and the pid that process 1 has outside."""
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create a PID namespace")
    (folder / "shop.py").write_text(source)
    with subprocess.Popen([*UNSHARE, sys.executable, "-m", "wheelsched.worker", "shop:app", "--url", server.url], cwd=folder) as outer:
        try:
            until(lambda: system.children(outer.pid))
            yield outer, system.children(outer.pid)[0]
        finally:
            outer.kill()


def test_sigterm_during_the_import_ends_process_1(tmp_path):
    source = "import pathlib, time\npathlib.Path('importing').touch()\ntime.sleep(600)"
    with FakeServer() as server, as_process_1(server, tmp_path, source) as (outer, first):
        until((tmp_path / "importing").exists)
        os.kill(first, signal.SIGTERM)
        assert outer.wait(60) == 128 + signal.SIGTERM


def test_process_1_reaps_orphans_survives_a_restart_and_shuts_down_gracefully(tmp_path):
    source = """
import os, subprocess, time
from wheelsched.worker import App
app = App(max_jobs=1)

@app.task("mail")
def orphan(job):
    pid = int(subprocess.check_output("sleep 0.1 & echo $!", shell=True))
    while os.path.exists(f"/proc/{pid}"):
        time.sleep(0.01)
"""
    with FakeServer() as server, as_process_1(server, tmp_path, source) as (outer, first):
        assert server.wait_report(server.add("mail"))["outcome"] == "succeeded"
        polls = server.polls
        server.wait(lambda: server.polls > polls and server.count("/v1/schedules") == 2, "the restarted worker's claim")
        os.kill(first, signal.SIGTERM)
        assert outer.wait(60) == 0


def test_a_handler_that_native_code_has_installed_is_left_alone():
    code = """
import asyncio, ctypes, signal
from wheelsched.worker.execution import interrupts
libc = ctypes.CDLL(None)
libc.signal(signal.SIGURG, libc.getpid)
with interrupts.watching(asyncio.new_event_loop(), lambda: None):
    print(signal.getsignal(signal.SIGURG) is signal.SIG_DFL, callable(signal.getsignal(signal.SIGWINCH)))
"""
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "True True\n"
