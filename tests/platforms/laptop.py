"""Runs a developer's commands on any platform. It cannot use `tests/harness`, which needs POSIX."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from wheelsched.client import Client
from wheelsched.worker.host import system

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(__file__).parent / "programs"
IS_WINDOWS = sys.platform == "win32"
IS_WINE = IS_WINDOWS and "WINEPREFIX" in os.environ
LIGHT_SDK_PYTHON = os.environ.get("LIGHT_SDK_PYTHON", sys.executable)
TEXT = "zażółć 你好"
TIMEOUT_S = 120
# Wine rejects one of two simultaneous sends on a socket, even if its buffer is empty. Python prints this, and still handles the signal.
WINE_WAKEUP_ERROR = re.compile(r"Exception ignored .* signal wakeup fd:\n(Traceback .*\n(  .*\n)+)?BlockingIOError: \[WinError 10035\].*\n")


def wait_until(condition):
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline_s, "the condition was never met"
        time.sleep(0.1)
    return result


def pids_under(pid):
    return {process.pid for process in system.process_tree([pid])}


def wait_gone(pids):
    def exists(pid):
        if sys.platform == "darwin":
            return subprocess.run(["ps", "-p", str(pid)], capture_output=True).returncode == 0
        return system.is_running(system.identify(pid))

    wait_until(lambda: not any(map(exists, pids)))


def kill(pid):
    os.kill(pid, system.KILL_SIGNAL)


class Terminal:
    """A command with a console or session of its own, whose output is redirected to files."""

    def __init__(self, command, folder, environment, name):
        self._paths = folder / f"{name}.out", folder / f"{name}.err"
        apart = {"creationflags": subprocess.CREATE_NO_WINDOW} if IS_WINDOWS else {"start_new_session": True}
        with self._paths[0].open("ab") as out, self._paths[1].open("ab") as err:
            self.process = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err, **apart)

    @property
    def stdout(self):
        return self._paths[0].read_text("utf-8", "replace")

    @property
    def output(self):
        stderr = self._paths[1].read_text("utf-8", "replace")
        return self.stdout + (WINE_WAKEUP_ERROR.sub("", stderr) if IS_WINE else stderr)

    def wait_output(self, text):
        wait_until(lambda: text in self.output or self.process.poll() is not None)
        assert text in self.output

    def wait_exit(self):
        return self.process.wait(TIMEOUT_S)

    def press_ctrl_c(self):
        if IS_WINDOWS:
            subprocess.run([sys.executable, PROGRAMS / "press_ctrl_c.py", str(self.process.pid)], check=True)
        else:
            os.killpg(self.process.pid, signal.SIGINT)

    def close(self):
        if self.process.poll() is None:
            for pid in pids_under(self.process.pid):
                with suppress(OSError):
                    kill(pid)
        self.wait_exit()
        print(self.process.args, self.output, sep="\n")


class Laptop:
    """A project's folder and the commands that run in it. `stack` ends them."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.environment = dict(os.environ)
        if sys.platform == "linux":
            self.environment["PYTHONPATH"] = str(PROGRAMS / "without_linux")
        self._stack = stack
        self._count = 0

    def start(self, *command):
        self._count += 1
        terminal = Terminal(command, self.folder, self.environment, self._count)
        self._stack.callback(terminal.close)
        return terminal

    def run(self, *command, status=0):
        terminal = self.start(*command)
        assert terminal.wait_exit() == status
        assert "Traceback" not in terminal.output
        return terminal

    def wheelsched(self, *arguments, status=0):
        return self.run(sys.executable, "-m", "wheelsched", *arguments, status=status)

    def start_node(self, *options, program=("-m", "wheelsched")):
        """Start `wheelsched dev`, and point `client` and later commands at it."""
        node = self.start(sys.executable, *program, "dev", "--port", "0", "--json", *options)
        node.wait_output('"url"')
        started = json.loads(node.stdout)
        self.node_pid = started["pid"]  # On Windows, a virtual environment's python.exe is only a launcher.
        self.connect(started["url"])
        return node

    def connect(self, url):
        self.url = self.environment["WHEELSCHED_URL"] = url
        self.client = self._stack.enter_context(Client(url))
        wait_until(self.client.ready)

    def start_worker(self, *options, **app_options):
        self.environment["APP_OPTIONS"] = json.dumps(app_options)
        return self.start(LIGHT_SDK_PYTHON, "-m", "wheelsched.worker", "handlers:app", *options)

    def wait_started(self, queue):
        """Return the pid of the process that has started a job of this queue."""
        path = self.folder / f"{queue}.started"
        return int(wait_until(lambda: path.exists() and path.read_text()))

    def let_handlers_finish(self):
        (self.folder / "finish").touch()

    def wait_succeeded(self, job_id):
        wait_until(lambda: self.client.jobs.get(job_id).status in ("SUCCEEDED", "DEAD"))
        job = self.client.jobs.get(job_id)
        assert job.status == "SUCCEEDED", job
        return job
