"""Real node processes under a memory limit, which they read from stand-ins for a cgroup's files."""

import json
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.harness.machines import Machines
from tests.harness.memory_limits import limit_memory
from wheelsched.runtime.memory_limit import MIB
from wheelsched.runtime.memory_use import process_bytes

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has cgroups")]


def gauge(url, name):
    with urllib.request.urlopen(f"{url}/metrics", timeout=60) as response:
        return float(re.search(rf"^wheelsched_{name} (\S+)", response.read().decode(), re.MULTILINE)[1])


def events(node, name):
    return [json.loads(line) for line in node.log().splitlines() if f'"event":"{name}"' in line.replace(": ", ":")]


def test_a_machine_divides_its_limit_counts_all_its_processes_and_warns_once(tmp_path):
    machines = Machines(tmp_path, 1, 2, group_count=4, settings={"store.write_buffer_mib": 128})
    parent = machines.nodes["n1"]
    parent.environment |= limit_memory(tmp_path / "system", 768)
    try:
        machines.start()
        machines.wait_settled()
        (sized,) = events(parent, "caches_sized")
        expected = {"limit_mib": 768, "processes": 2, "block_cache_mib": 38, "write_buffer_mib": 128, "job_cache_mib": 38}
        assert expected.items() <= sized.items()
        for folder in ("n1", "n1/processes/2"):
            assert f"capacity : {19 * MIB}\n" in Path(tmp_path, folder, "db/LOG").read_text()

        pids, second = [parent.pid, *machines.pids("n1").values()], machines.own_url("n1", 2)
        machines.wait("all processes are counted", lambda: 0.9 < gauge(second, "memory_used_bytes") / sum(map(process_bytes, pids)) < 1.1)
        assert gauge(second, "memory_limit_bytes") == 768 * MIB and not events(parent, "memory_high")

        # The fitted sizes are not mistaken for changed settings.
        parent.signal(signal.SIGHUP)
        machines.wait("all have reloaded", lambda: len(events(parent, "settings_reloaded")) == 3)
        assert [event["need_restart"] for event in events(parent, "settings_reloaded")] == [[]] * 3

        def warned_nodes():
            return [risk["node"] for risk in (machines.ask("n1", "/v1/cluster") or {"risks": []})["risks"] if risk["code"] == "memory-high"]

        # No single process is near this limit.
        limit_memory(tmp_path / "system", sum(map(process_bytes, pids)) // MIB)
        machines.wait("the machine warns", warned_nodes, pause_s=1)
        check = subprocess.run(
            [sys.executable, "-m", "wheelsched", "check", "--url", second, "--json"], capture_output=True, text=True, check=False
        )
        assert check.returncode and "memory-high" in check.stdout
        assert warned_nodes() == ["n1"] and events(parent, "memory_high")
    finally:
        machines.kill()


@pytest.mark.parametrize(
    ("limit_mib", "settings", "remedy"),
    [(384, {}, None), (300, {}, "at least 384 MiB"), (384, {"store.block_cache_mib": 512}, "store.block_cache_mib")],
)
def test_a_node_says_at_its_start_if_it_cannot_fit_its_limit(tmp_path, limit_mib, settings, remedy):
    machines = Machines(tmp_path, 1, 1, group_count=1, settings=settings)
    machines.nodes["n1"].environment |= limit_memory(tmp_path / "system", limit_mib)
    try:
        machines.start()
        assert [remedy in event["remedy"] for event in events(machines.nodes["n1"], "memory_too_small")] == [True] * bool(remedy)
    finally:
        machines.kill()
