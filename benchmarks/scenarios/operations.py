"""The longest gap during each online operation, beside a rolling restart's: `python -m benchmarks.scenarios.operations [--check]`.

Five real nodes run under the load of `traffic.py`. An operation's gap is the greatest lateness of a precise job that was due during it, or
in the second after it. The operations are the manual's procedures, as `tests/support/operations.py` carries them out.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Callable
from functools import partial

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import Figure, report, temporary_directory
from benchmarks.harness.traffic import Step, Traffic
from benchmarks.scenarios.members import running, tell
from tests.harness.certificates import Authority
from tests.support import operations

NODES = 5
AFTER_MS = 1_000


def gap_ms(traffic: Traffic, step: Step) -> int:
    due = {job_id: job.due_ms for job_id, job in traffic.made.items() if step.begin_ms <= job.due_ms <= step.end_ms + AFTER_MS}
    return max(traffic.received[job_id].at_ms - due_ms for job_id, due_ms in due.items() if job_id in traffic.received)


def measure(groups: int, per_s: float) -> list[Figure]:
    with temporary_directory() as folder:
        settings = operations.secret_settings(folder) | {"store.check_interval_s": 1, "store.rebuild_damaged": "true"}
        with running(NODES, groups, settings) as cluster:
            operations.store_cold_jobs(cluster.nodes["n1"].url)
            steps: dict[str, Callable[[], object]] = {
                "rolling restart": partial(operations.restart_all, cluster),
                "rebuild a damaged replica": partial(operations.rebuild, cluster, "n2"),
                "replication factor 3 to 5": partial(operations.change_replication_factor, cluster, 5),
                "replication factor 5 to 3": partial(operations.change_replication_factor, cluster, 3),
                "rotate the secret": partial(operations.rotate_secret, cluster, folder),
                "turn on TLS (three rolling restarts)": partial(operations.turn_on_tls, cluster, Authority(folder)),
            }

            async def operate(traffic: Traffic) -> None:
                for name, act in steps.items():
                    tell(name)
                    async with traffic.step(name):
                        await asyncio.to_thread(act)
                    await asyncio.sleep(2 * AFTER_MS / 1_000)

            traffic = Traffic(cluster, "operations", cluster.names, per_s)
            run_loop(traffic.run(operate))
    gaps = [Figure(f"longest gap: {step.name}", gap_ms(traffic, step), "ms", None, f"took {step.seconds:.1f} s") for step in traffic.steps]
    return [*gaps, *traffic.figures("all operations")]


def main() -> int:
    parser = argparse.ArgumentParser(description="The longest gap during each online operation, beside a rolling restart's.")
    parser.add_argument("--groups", type=int, default=8, help="Raft groups (8)")
    parser.add_argument("--rate", type=float, default=50.0, help="precise jobs a second (50)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a job is lost, or starts more than a second late")
    arguments = parser.parse_args()
    return report("online operations", measure(arguments.groups, arguments.rate), check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
