"""The units as systemd judges them, and what a node tells a socket that plays systemd."""

from __future__ import annotations

import re
import shutil
import signal
import socket
import subprocess
import sysconfig
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from http_calls import Http

from tests.harness.links import free_ports
from tests.harness.process import MakeNode
from wheelsched.node.build import open_alone
from wheelsched.node.systemd import SystemdNotifier
from wheelsched.runtime.config import load_settings
from wheelsched.services.result_types import Readiness

pytestmark = pytest.mark.linux
UNITS = sorted((Path(__file__).parents[2] / "conf/systemd").iterdir())


class Manager(socket.socket):
    def __init__(self) -> None:
        super().__init__(socket.AF_UNIX, socket.SOCK_DGRAM)
        name = uuid.uuid4().hex
        self.bind(f"\0{name}")
        self.settimeout(60)
        self.environment = {"NOTIFY_SOCKET": f"@{name}"}

    def hear(self) -> list[str]:
        return self.recv(4096).decode().splitlines()

    def hear_until(self, line: str) -> list[str]:
        heard: list[str] = []
        while line not in heard:
            heard += self.hear()
            assert len(heard) < 300, f"never {line}"
        return heard


@pytest.fixture
def manager() -> Iterator[Manager]:
    with Manager() as manager:
        yield manager


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="no systemd-analyze")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_systemd_has_nothing_to_say_against_a_unit(unit: Path, tmp_path: Path) -> None:
    """`verify` answers 0 even for a key that it does not know."""
    here = tmp_path / unit.name.replace("@", "@tasks")
    here.write_text(unit.read_text().replace("/opt/wheelsched/bin", sysconfig.get_path("scripts")))
    verified = subprocess.run(["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", here], capture_output=True, text=True)
    if "unrecognized option" in verified.stderr:
        pytest.skip("systemd is older than 250")
    assert verified.stdout + verified.stderr == ""
    if unit.suffix == ".timer":
        return  # It runs no process, so it has no exposure.
    judged = subprocess.run(["systemd-analyze", "security", "--offline=true", here], capture_output=True, text=True)
    assert float(re.findall(r"Overall exposure level .*: (\d+\.\d)", judged.stdout)[0]) < 2.0


def test_start_reload_under_load_and_stop(make_node: MakeNode, manager: Manager, tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text("logging: {level: error}")
    settings = {"http.port": 0, "node.data_dir": tmp_path / "n1", "scheduler.loop_lag_max_ms": 60_000}
    node = make_node(command=("serve", "-c", str(file)), settings=settings, environment=manager.environment)
    node.spawn()
    assert "WATCHDOG=1" in manager.hear_until("READY=1")
    is_over = threading.Event()

    def create(http: Http) -> None:
        while not is_over.is_set():
            http.create()

    with Http(node.wait_ready(timeout_s=0)) as http, ThreadPoolExecutor() as pool:
        load = pool.submit(create, http)
        try:
            assert "READY=1" not in manager.hear_until("WATCHDOG=1")
            file.write_text("logging: {level: info}")
            node.signal(signal.SIGHUP)
            manager.hear_until("RELOADING=1")
            manager.hear_until("READY=1")
        finally:
            is_over.set()
        load.result()
    assert "node_loaded" not in node.log() and "settings_reloaded" in node.log()
    node.signal(signal.SIGTERM)
    manager.hear_until("STOPPING=1")
    assert node.exit_code() == 0


def test_a_first_start_says_whom_it_waits_for(make_node: MakeNode, manager: Manager, tmp_path: Path) -> None:
    ports = iter(free_ports(4))
    nodes = [{"id": name, "http": f"127.0.0.1:{next(ports)}", "peer": f"127.0.0.1:{next(ports)}"} for name in ("n1", "n2")]
    file = tmp_path / "cluster.yaml"
    file.write_text(str({"cluster": {"nodes": nodes, "replication_factor": 1}, "node": {"data_dir": str(tmp_path / "n1")}}))
    make_node(command=("serve", "-c", str(file)), environment=manager.environment).spawn()
    assert manager.hear() == ["STATUS=waiting for n2"]


async def test_a_dispatcher_that_stands_still_starves_the_watchdog(manager: Manager, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(*manager.environment.popitem())
    node, systemd = await open_alone(load_settings(overrides={"store.kind": "memory"})), SystemdNotifier()
    node.dispatcher.firing.swept_at_mono_ms -= 5_001
    with systemd.reloading():
        systemd.report(node)
    assert manager.hear() == ["STATUS=the dispatcher has not checked its timers for 5 s", "READY=1"]
    node.dispatcher.firing.swept_at_mono_ms = node.clock.mono_ms()
    node.drain()
    systemd.report(node)
    assert manager.hear() == ["STATUS=the node is shutting down", "WATCHDOG=1"]


def test_a_node_with_a_full_disk_lets_its_workers_start(manager: Manager, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(*manager.environment.popitem())
    node = SimpleNamespace(readiness=lambda: Readiness(False, ("the disk is nearly full",)), is_stuck=False)
    SystemdNotifier().report(node)
    assert manager.hear() == ["STATUS=the disk is nearly full", "READY=1", "WATCHDOG=1"]
