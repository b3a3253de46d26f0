"""Check that a due job starts after one fault, although no further request arrives."""

from __future__ import annotations

import argparse
import logging
import sys

import pytest
import structlog

from tests.sim.quiet.faults import FAULTS
from tests.sim.quiet.features import FEATURES
from tests.sim.quiet.renewals import RENEWALS
from tests.sim.quiet.seeds import plan_of, run_plans
from tests.sim.seed_options import add_seed_options, seeds_of


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.sim.quiet", description=__doc__)
    add_seed_options(parser)
    parser.add_argument("--features", nargs="+", choices=FEATURES, default=FEATURES, help="skip the seeds of other features")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, help="skip the seeds of other faults")
    parser.add_argument("--without", choices=RENEWALS, help="remove a periodic repair, which must make some seeds fail")
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first seed that fails")
    parser.add_argument("--trace", action="store_true", help="print the events of every seed")
    options = parser.parse_args()
    plans = [plan for plan in map(plan_of, seeds_of(options)) if plan.feature in options.features and plan.fault in options.faults]
    if not plans:
        parser.error("no seed in this range has one of these features and one of these faults")
    if options.without:
        pytest.MonkeyPatch().setattr(RENEWALS[options.without], lambda *_: None)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))  # the faults cause errors
    results = []
    for result in run_plans(plans):
        results.append(result)
        if result.problem or options.trace:
            print(f"{result.plan}: {result.problem or f'waited {result.waited_s:.2f} s'}", *result.trace, sep="\n", flush=True)
        if result.problem and options.fail_fast:
            break
        if len(results) % 100 == 0:
            print(f"Done up to seed {result.plan.seed}.", file=sys.stderr)
    failed = [result.plan.seed for result in results if result.problem]
    slowest = max(results, key=lambda result: result.waited_s)
    print(f"{len(results)} seeds, {len(failed)} failed")
    print(f"The longest wait that passed was {slowest.waited_s:.2f} s, in {slowest.plan}.")
    if failed:
        print("To replay the first failure:", parser.prog, *sys.argv[1:], "--seed", failed[0], "--seeds", 1)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
