"""Run a simulator: python -m tests.sim NAME [--seed S] [--seeds N] [ITS OWN OPTIONS]

Without a seed, it picks a new one and prints it. `NAME --help` shows a simulator's own options.
"""

from __future__ import annotations

import argparse
import secrets
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

# The arguments of each run of a module that it takes to cover some seeds.
Runs = list[list[object]]


def _as_range(seeds: range) -> Runs:
    return [["--range", seeds.start, seeds.stop]]


def _as_count(seeds: range) -> Runs:
    return [["--seed", seeds.start, "--seeds", len(seeds)]]


def _as_first_and_count(seeds: range) -> Runs:
    return [[seeds.start, len(seeds)]]


def _as_options(seeds: range) -> Runs:
    return [[f"--seed={seed}" for seed in seeds]]


def _as_arguments(seeds: range) -> Runs:
    return [list(seeds)]


def _in_separate_runs(seeds: range) -> Runs:
    return [["--seed", seed] for seed in seeds]


class Simulator(NamedTuple):
    module: str
    summary: str
    pass_seeds: Callable[[range], Runs] | None = None


SIMULATORS: Final = {
    "cluster": Simulator("simulate", "Whole nodes and their clients, with faulty disks, clocks and links.", _as_options),
    "cluster-hazards": Simulator("simulate_plans", "The same nodes, in short scenarios around one hazard each.", _as_options),
    "node": Simulator("simulate_node", "One node that crashes, compared with a simple model.", _as_range),
    "schedules": Simulator("simulate_schedules", "Schedules on one node, through changes and outages.", _as_range),
    "features": Simulator("feature_mix", "Random combinations of features over HTTP, on one node and on three.", _as_range),
    "quiet": Simulator("quiet", "One feature and one fault, after which a due job must start without any further request.", _as_range),
    "failover": Simulator("simulate_failover", "The Python SDK against broken links and silent nodes.", _as_options),
    "membership": Simulator("membership_sim", "Nodes that are added, removed, replaced, drained, stopped and filled.", _as_first_and_count),
    "may-stop": Simulator("may_stop_sim", "Faulty clusters, in which a node stops once `--may-stop` agrees.", _as_first_and_count),
    "promotion": Simulator("promotion_sim", "A forced promotion of a standby region under load.", _as_first_and_count),
    "replication": Simulator("cluster_sim", "Raft, the log and the state machine, without the scheduler.", _as_range),
    "snapshots": Simulator("copy_sim", "Whole nodes that copy their groups as sorted files.", _as_count),
    "key-conflicts": Simulator("key_sim", "Clients that compete to keep or replace the job of one key.", _as_range),
    "call-order": Simulator("call_order", "The order of a job key, from both SDKs and the outbox to the handler.", _as_range),
    "raft": Simulator("raft_sim", "The Raft core alone, in a random walk.", _as_count),
    "raft-hazards": Simulator("raft_plans", "The Raft core, in short scenarios around one hazard each.", _as_count),
    "crash": Simulator("crash", "A real node that is killed again and again under load.", _in_separate_runs),
    "chaos": Simulator("chaos", "A real cluster under load, with every kind of fault.", _in_separate_runs),
    "celery": Simulator("celery_shutdowns", "Real Celery workers, through faults and a shutdown.", _as_arguments),
    "brief-pauses": Simulator("brief_pauses", "A real, idle cluster whose only job must start soon after each brief pause."),
    "alerts": Simulator("alerts", "A real Prometheus, in which each fault must fire its own alert. Use `sudo unshare -m`."),
    "cron-year": Simulator("cron_year", "A virtual year of schedules in twelve time zones."),
    "mutants": Simulator("mutants", "Planted bugs in every layer, which the simulators must find."),
    "raft-mutants": Simulator("raft_mutants", "Planted bugs in the Raft core, which its simulators must find."),
    "raft-vectors": Simulator("raft_scenarios", "The recorded Raft scenarios in a folder, such as tests/vectors/raft."),
    "schedule-vectors": Simulator("schedule_scenarios", "The recorded outages in a file, such as tests/vectors/missed.jsonl."),
}


def listing() -> str:
    lines = [f"  {name + ' *' * (each.pass_seeds is None):20}{each.summary}" for name, each in SIMULATORS.items()]
    return "\n".join([__doc__, *lines, "", "* takes no seed"])


def _run(simulator: Simulator, arguments: Sequence[object]) -> int:
    return subprocess.run([sys.executable, "-m", f"tests.sim.{simulator.module}", *map(str, arguments)], check=False).returncode


def main(arguments: Sequence[str]) -> int:
    if not arguments or arguments[0] in ("-h", "--help"):
        print(listing())
        return 0
    parser = argparse.ArgumentParser("python -m tests.sim", add_help=False, allow_abbrev=False)
    parser.add_argument("name", choices=SIMULATORS, metavar="NAME")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--seeds", type=int, default=1)
    options, own = parser.parse_known_args(arguments)
    simulator = SIMULATORS[options.name]
    if simulator.pass_seeds is None and (options.seed, options.seeds) != (None, 1):
        parser.error(f"{options.name} takes no seed")
    if simulator.pass_seeds is None or {"-h", "--help"} & set(own):
        return _run(simulator, own)
    if other := {"--range", "--fresh"} & {argument.partition("=")[0] for argument in own}:
        parser.error(f"choose the seeds with --seed and --seeds instead of {other.pop()}")
    first = secrets.randbelow(10**6) if options.seed is None else options.seed
    if first < 0 or not 1 <= options.seeds <= 50_000:
        parser.error("--seed must not be negative, and --seeds must be from 1 to 50000")
    print(parser.prog, shlex.join([options.name, "--seed", str(first), "--seeds", str(options.seeds), *own]), flush=True)
    exit_codes = (_run(simulator, [*seeds, *own]) for seeds in simulator.pass_seeds(range(first, first + options.seeds)))
    return next(filter(None, exit_codes), 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
