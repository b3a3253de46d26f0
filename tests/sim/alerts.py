"""A real Prometheus watches three real nodes; each fault is to fire the alert that is meant, and no other.

    sudo unshare -m python -m tests.sim.alerts      # three minutes; `prometheus` on the PATH. Root is for a small disk that can be filled.

The rules are those of conf/prometheus, but every `for` is a twentieth as long, and 5 s at least.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote
from urllib.request import urlopen

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import Links, free_ports, run_links

CONF: Final = Path(__file__).resolve().parents[2] / "conf"
DISK_BYTES: Final = 1 << 30
# After the alert that is meant, all whose `for` is up to two minutes have had their time.
OTHERS_S: Final = 8


def start_prometheus(folder: Path, cluster: ClusterProcesses, port: int) -> subprocess.Popen[bytes]:
    def shorter(found: re.Match[str]) -> str:
        return f"for: {max(int(found[1]) * dict(s=1, m=60, h=3_600)[found[2]] // 20, 5)}s"  # noqa: C408

    (folder / "alerts.yaml").write_text(re.sub(r"for: (\d+)([smh])", shorter, (CONF / "prometheus/alerts.yaml").read_text()))
    settings = (CONF / "prometheus/prometheus.yaml").read_text().replace("15s", "1s")
    (folder / "prometheus.yml").write_text(re.sub(r":808(\d)", lambda found: f":{cluster.http_ports['n' + found[1]]}", settings))
    options = ("--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address=127.0.0.1:{port}", "--log.level=warn")
    return subprocess.Popen(["prometheus", *options], cwd=folder)


def watch(cluster: ClusterProcesses, links: Links, on_loop: Callable[..., object], disk: Path, port: int) -> bool:
    def query(expression: str) -> Any:
        with urlopen(f"http://127.0.0.1:{port}/api/v1/query?query={quote(expression)}") as answer:
            return json.load(answer)["data"]["result"]

    def firing(within_s: int = 2) -> set[str]:
        return {found["metric"]["alertname"] for found in query(f'ALERTS{{alertstate="firing"}}[{within_s}s]')}

    def shows(meant: str, fault: Callable[[], object], mend: Callable[[], object]) -> bool:
        began_s = time.monotonic()
        fault()
        cluster.wait(f"{meant} fires", lambda: meant in firing())
        time.sleep(OTHERS_S)
        mend()
        cluster.wait_ready()
        cluster.wait("no alert fires", lambda: not firing())
        fired = firing(int(time.monotonic() - began_s))
        print(f"meant: {meant}; fired: {', '.join(sorted(fired))}", flush=True)
        return fired == {meant}

    def fill() -> None:
        subprocess.run(["fallocate", "-l", str(shutil.disk_usage(disk).free - DISK_BYTES // 15), disk / "filler"], check=True)

    def run_jobs(tenant: str, count: int, *, late_s: float = 0, priority: str = "default") -> None:
        """Run jobs in batches of up to 100, and claim each batch after `late_s`."""

        def post(path: str, body: object) -> Any:
            status, response = api.call("POST", path, body, headers={"Wheelsched-Tenant": tenant})
            assert status < 300, response
            return response

        for left in range(count, 0, -100):
            waiting = min(left, 100)
            post("/v1/jobs:batch", {"jobs": [{"queue": "work", "priority": priority}] * waiting})
            time.sleep(late_s)
            while waiting:
                jobs = post("/v1/queues/work:claim", {"max": 100, "wait_s": 1})["jobs"]
                waiting -= len(jobs)
                if jobs:
                    post("/v1/attempts:complete", {"completions": [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]})

    def delay_a_small_tenant() -> None:
        run_jobs("default", 15 * 199)
        run_jobs("small", 15, late_s=3)  # These are 0.5% of all jobs.

    cluster.start()
    api = Caller(cluster.nodes["n1"].url)
    api.ok("PUT", "/v1/tenants/small", {})
    cluster.wait("all are scraped", lambda: len(query("wheelsched_ready == 1")) == 3 and not firing())
    node, clock, cut = cluster.nodes["n3"], cluster.clock_file("n3"), [pair for pair in permutations(cluster.names, 2) if "n3" in pair]
    shown = [
        shows("WheelschedDown", node.kill, node.start),
        shows("WheelschedNoLeader", lambda: on_loop(links.cut, cut), lambda: on_loop(links.heal)),
        shows("WheelschedClock", lambda: clock.write_text("1000"), lambda: clock.write_text("0")),
        shows("WheelschedClock", lambda: clock.write_text("-1000"), lambda: clock.write_text("0")),
        shows("WheelschedDiskFull", fill, (disk / "filler").unlink),
        # Jobs that start on time dilute the late ones, which ends these alerts sooner than their five minutes would.
        shows("WheelschedTenantLate", delay_a_small_tenant, lambda: run_jobs("small", 2_000)),
        shows(
            "WheelschedCriticalLate",
            lambda: run_jobs("default", 15, late_s=6, priority="critical"),
            lambda: run_jobs("default", 2_000, priority="critical"),
        ),
    ]
    return all(shown)


async def run(cluster: ClusterProcesses, disk: Path, port: int) -> bool:
    async with run_links(cluster.peer_ports, cluster.listen_ports) as links:
        return await asyncio.to_thread(watch, cluster, links, asyncio.get_running_loop().call_soon_threadsafe, disk, port)


def main() -> int:
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder, disk = Path(name), Path(name) / "disk"
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", disk], check=True)
        stack.callback(lambda: subprocess.run(["umount", disk]))
        cluster = ClusterProcesses(folder, proxied=True, data_dirs={"n3": disk / "n3"}, settings={"scheduler.canary_interval_s": 3})
        stack.callback(cluster.kill)
        (port,) = free_ports(1)
        stack.callback(stack.enter_context(start_prometheus(folder, cluster, port)).kill)
        return 0 if asyncio.run(run(cluster, disk, port)) else 1


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    sys.exit(main())
