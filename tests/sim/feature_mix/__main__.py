"""Plays seeds from the command line, and compares one node with three."""

from __future__ import annotations

import argparse
import difflib
import sys

from tests.harness.calling import on_virtual_loop
from tests.harness.logs import quiet_logs
from tests.sim.feature_mix.features import FEATURES
from tests.sim.feature_mix.story import Outcome, play
from tests.sim.seed_options import add_seed_options, seeds_of

STEPS_DEFAULT = 300


def run_seed(seed: int, *, node_count: int = 1, step_count: int = STEPS_DEFAULT, format_max: int = 0, switch_in_step: int = 0) -> Outcome:
    return on_virtual_loop(
        play(seed, FEATURES, node_count=node_count, step_count=step_count, format_max=format_max, switch_in_step=switch_in_step)
    )


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.sim.feature_mix", description="Combine features at random, and check their promises.")
    add_seed_options(parser)
    parser.add_argument("--nodes", type=int, nargs="+", default=(1, 3), help="the cluster sizes, whose transcripts must be equal")
    parser.add_argument("--steps", type=int, default=STEPS_DEFAULT)
    parser.add_argument("--format-max", type=int, default=0, help="hold the cluster at the rules of this format")
    parser.add_argument("--switch-in-step", type=int, default=0, help="with --format-max, switch to the newest format in this step")
    parser.add_argument("--transcript", action="store_true", help="print every action and every change of a job")
    given = parser.parse_args()
    quiet_logs()
    failures = 0
    seeds = seeds_of(given)
    options = {"step_count": given.steps, "format_max": given.format_max, "switch_in_step": given.switch_in_step}
    for seed in seeds:
        first, *others = [run_seed(seed, node_count=count, **options) for count in given.nodes]
        problems = [f"{promise}: {detail}" for outcome in (first, *others) for promise, detail in outcome.broken.items()]
        for other in others:
            if differences := list(difflib.unified_diff(first.transcript, other.transcript, lineterm=""))[2:14]:
                problems.append("the transcripts differ:\n" + "\n".join(differences))
        for line in [*(first.transcript if given.transcript else ()), *(f"seed {seed}: {problem}" for problem in dict.fromkeys(problems))]:
            print(line)
        failures += bool(problems)
    print(f"{len(seeds)} seeds, {failures} failed", file=sys.stderr)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
