"""Compares the CPU time per job of one machine with several node processes (`cluster.processes`) against one with a single process.

`python -m benchmarks.scenarios.processes [--processes 4] [--only LOAD] [--rounds 7] [--own-keys] [--check]`.

Both run at the same time with 32 groups, and are measured as in `cpu_per_job.py`. Every connection goes to the shared HTTP port, so the
kernel decides which process gets it. CPU time includes the parent process. If N processes need R times the CPU of one, N free cores give
at most N / R times the throughput.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from statistics import median
from typing import Final

from benchmarks.baselines import alternatives
from benchmarks.baselines.alternatives import Caller, NodeCaller, Server
from benchmarks.harness.client import connections, run_loop
from benchmarks.harness.common import Figure, report
from benchmarks.harness.served import served_machine
from benchmarks.scenarios.cpu_per_job import LOADS, measure

RATIO_MAX: Final = {"batch-create": 1.4, "batch-life": 1.4}
_IDLE_S: Final = 3.0


@contextmanager
def machine(processes: int, *, own_keys: bool) -> Iterator[Server]:
    @asynccontextmanager
    async def connect() -> AsyncIterator[Caller]:
        async with connections(served.http_ports["n1"], 1) as (line,):
            yield NodeCaller(line, own_keys=own_keys)

    with served_machine(processes) as served:
        yield Server([served.nodes["n1"].pid], connect)


def _idle_cost(many: Server, one: Server) -> Figure:
    """Measure the CPU that is used without any jobs. On a busy machine the rounds take longer, so this inflates the cost per job."""
    before = [server.cpu_s() for server in (many, one)]
    time.sleep(_IDLE_S)
    many_cores, one_cores = ((server.cpu_s() - before_s) / _IDLE_S for server, before_s in zip((many, one), before, strict=True))
    return Figure("idle", many_cores / one_cores, "times", None, f"{many_cores:.3f} cores against {one_cores:.3f}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--processes", type=int, default=4, choices=range(2, 17), metavar="N")
    parser.add_argument("--only", action="append", choices=LOADS, help="run only this load; may be repeated")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the number of jobs in a round")
    parser.add_argument("--own-keys", action="store_true", help="send keys that the caller chose, which have no goal")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    with machine(given.processes, own_keys=given.own_keys) as many, alternatives.node(own_keys=given.own_keys) as one:
        figures = [_idle_cost(many, one)]
        for name in given.only or LOADS:
            # Each round connects anew, because the cost depends on which connections happen to reach the same process.
            rounds = [run_loop(measure({"many": many, "one": one}, LOADS[name], 1, given.scale)) for _ in range(given.rounds)]
            many_us, one_us = (median(found[server].cpu_us[0] for found in rounds) for server in ("many", "one"))
            bound = None if given.own_keys else RATIO_MAX.get(name)
            figures.append(Figure(name, many_us / one_us, "times", bound, f"{many_us:,.1f} us against {one_us:,.1f}"))
    return report(f"server CPU per job, {given.processes} processes against one", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
