"""Tests, simulators and benchmarks cannot leave the machine. Only this test's own loopback server is ever dialled."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.isolation import INHERITED, OPT_OUT, interfaces_up, is_unguarded, reject_other_machines

ROOT = Path(__file__).resolve().parents[2]
isolated = pytest.mark.skipif(is_unguarded() or os.environ.get(OPT_OUT) == "1", reason="this run has no network namespace")
# Makes a child process believe that it is on a machine with a network, which it has not left yet.
ON_A_NETWORK = "from tests.harness import isolation; isolation.interfaces_up = lambda: ['lo', 'eth0']\n"
NO_NAMESPACES = "def refuse(): raise OSError('not allowed')\nisolation._enter_new_namespace = refuse\n"


def run_python(*arguments, **variables):
    environment = {name: value for name, value in os.environ.items() if name not in (INHERITED, OPT_OUT, "CI")} | variables
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture
def dial():
    """A program that prints whether it can connect to a loopback server in the test's namespace."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"import socket; print('unreachable' if socket.socket().connect_ex({server.getsockname()}) else 'reached')"


@isolated
def test_loopback_is_the_only_interface():
    assert interfaces_up() == ["lo"]
    assert not [name for name in os.environ if name.lower() in ("http_proxy", "https_proxy", "all_proxy")]


@isolated
def test_a_child_process_cannot_reach_a_server_outside_its_namespace(dial):
    assert run_python("-c", dial).stdout == "reached\n"
    assert run_python("-m", "tests.harness.isolation", sys.executable, "-c", dial).stdout == "unreachable\n"


@isolated
@pytest.mark.parametrize("package", ["benchmarks", "tests.sim"])
def test_simulators_and_benchmarks_isolate_themselves(package, dial):
    program = f"{ON_A_NETWORK}import {package}\n{dial}"
    assert run_python("-c", program).stdout == "unreachable\n"
    assert run_python("-c", program, **{OPT_OUT: "1"}).stdout == "reached\n"
    assert run_python("-c", program, **{INHERITED: "1"}).stdout == "reached\n"


def test_without_namespaces_ci_fails_and_other_runs_warn():
    program = f"{ON_A_NETWORK}{NO_NAMESPACES}isolation.isolate_network()\nprint(isolation.is_unguarded())"
    in_ci, elsewhere = run_python("-c", program, CI="true"), run_python("-c", program)
    assert (in_ci.returncode, in_ci.stdout) == (1, "") and "CI must run in a network namespace" in in_ci.stderr
    assert (elsewhere.returncode, elsewhere.stdout) == (0, "True\n") and "warning: no network namespace" in elsewhere.stderr


@pytest.mark.parametrize("event", ["socket.connect", "socket.sendto"])
def test_the_fallback_rejects_only_other_machines(event):
    for address in (("127.9.0.1", 80), ("::1", 80, 0, 0), ("::ffff:127.0.0.1", 80), ("localhost", 80), "/tmp/socket"):
        reject_other_machines(event, (None, address))
    for host in ("192.0.2.1", "2001:db8::1", "::ffff:192.0.2.1", "example.org"):
        with pytest.raises(PermissionError, match="only to loopback"):
            reject_other_machines(event, (None, (host, 80)))
