"""Run a simulator: python -m tests.sim NAME [--seed S] [--seeds N] [ITS OWN OPTIONS]

Without a seed, it picks a new one and prints it. `NAME --help` shows a simulator's own options.
"""

from __future__ import annotations

import argparse
import secrets
import shlex
import subprocess
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple


class Simulator(NamedTuple):
    module: str
    summary: str
    takes_seed: bool = True
    runs_one_seed: bool = False

    def pass_seeds(self, seeds: range) -> list[list[object]]:
        """Return the arguments of each run that it takes to cover these seeds."""
        if self.runs_one_seed:
            return [["--seed", seed] for seed in seeds]
        return [["--seed", seeds.start, "--seeds", len(seeds)]]


SIMULATORS: Final = {
    "cluster": Simulator("simulate", "Whole nodes and their clients, with faulty disks, clocks and links."),
    "cluster-hazards": Simulator("simulate_plans", "The same nodes, in short scenarios around one hazard each."),
    "node": Simulator("simulate_node", "One node that crashes, compared with a simple model."),
    "schedules": Simulator("simulate_schedules", "Schedules on one node, through changes and outages."),
    "features": Simulator("feature_mix", "Random combinations of features over HTTP, on one node and on three."),
    "quiet": Simulator("quiet", "One feature and one fault, after which a due job must start without any further request."),
    "failover": Simulator("simulate_failover", "The Python SDK against broken links and silent nodes."),
    "membership": Simulator("membership_sim", "Nodes that are added, removed, replaced, drained, stopped and filled."),
    "may-stop": Simulator("may_stop_sim", "Faulty clusters, in which a node stops once `--may-stop` agrees."),
    "promotion": Simulator("promotion_sim", "A forced promotion of a standby region under load."),
    "replication": Simulator("cluster_sim", "Raft, the log and the state machine, without the scheduler."),
    "snapshots": Simulator("copy_sim", "Whole nodes that copy their groups as sorted files."),
    "key-conflicts": Simulator("key_sim", "Clients that compete to keep or replace the job of one key."),
    "call-order": Simulator("call_order", "The order of a job key, from both SDKs and the outbox to the handler."),
    "raft": Simulator("raft_sim", "The Raft core alone, in a random walk."),
    "raft-hazards": Simulator("raft_plans", "The Raft core, in short scenarios around one hazard each."),
    "crash": Simulator("crash", "A real node that is killed again and again under load.", runs_one_seed=True),
    "chaos": Simulator("chaos", "A real cluster under load, with every kind of fault.", runs_one_seed=True),
    "celery": Simulator("celery_shutdowns", "Real Celery workers, through faults and a shutdown."),
    "brief-pauses": Simulator(
        "brief_pauses", "A real, idle cluster whose only job must start soon after each brief pause.", takes_seed=False
    ),
    "alerts": Simulator(
        "alerts", "A real Prometheus, in which each fault must fire its own alert. Use `sudo unshare -m`.", takes_seed=False
    ),
    "format-switch": Simulator("switch_story", "Each rule that format 8 changes, on a cluster that switches to it.", takes_seed=False),
    "cron-year": Simulator("cron_year", "A virtual year of schedules in twelve time zones.", takes_seed=False),
    "guarantee": Simulator("guarantees", "A short check of one main guarantee, with or without a planted bug.", takes_seed=False),
    "mutants": Simulator("mutants", "Planted bugs in every layer, which the simulators must find.", takes_seed=False),
    "raft-mutants": Simulator("raft_mutants", "Planted bugs in the Raft core, which its simulators must find.", takes_seed=False),
    "raft-vectors": Simulator("raft_scenarios", "The recorded Raft scenarios in a folder, such as tests/vectors/raft.", takes_seed=False),
    "schedule-vectors": Simulator(
        "schedule_scenarios", "The recorded outages in a file, such as tests/vectors/missed.jsonl.", takes_seed=False
    ),
}


def listing() -> str:
    lines = [f"  {name + ' *' * (not each.takes_seed):20}{each.summary}" for name, each in SIMULATORS.items()]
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
    if not simulator.takes_seed and (options.seed, options.seeds) != (None, 1):
        parser.error(f"{options.name} takes no seed")
    if not simulator.takes_seed or {"-h", "--help"} & set(own):
        return _run(simulator, own)
    first = secrets.randbelow(10**6) if options.seed is None else options.seed
    if first < 0 or not 1 <= options.seeds <= 50_000:
        parser.error("--seed must not be negative, and --seeds must be from 1 to 50000")
    print(parser.prog, shlex.join([options.name, "--seed", str(first), "--seeds", str(options.seeds), *own]), flush=True)
    exit_codes = (_run(simulator, [*seeds, *own]) for seeds in simulator.pass_seeds(range(first, first + options.seeds)))
    return next(filter(None, exit_codes), 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
