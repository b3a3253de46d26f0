"""Check the order of each job key from the call to the handler, under clock skew, failovers and quotas."""

from __future__ import annotations

import argparse
import gc
import sys
from collections import Counter

from tests.harness.isolation import isolate_network
from tests.harness.logs import quiet_logs
from tests.sim.call_order.callers import open_callers
from tests.sim.call_order.story import FEATURES, run_seed
from tests.sim.seed_options import add_seed_options, seeds_of


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add_seed_options(parser)
    parser.add_argument("--only", nargs="+", choices=FEATURES, default=FEATURES, metavar="FEATURE", help=f"some of {', '.join(FEATURES)}")
    parser.add_argument("--without", nargs="+", choices=FEATURES, default=(), metavar="FEATURE")
    given = parser.parse_args()
    features = [feature for feature in given.only if feature not in given.without]
    isolate_network()
    quiet_logs()
    gc.freeze()
    gc.set_threshold(50_000)
    seeds, failed, total = seeds_of(given), 0, Counter[str]()
    with open_callers() as callers:
        for seed in seeds:
            replay = f"replay with --seed {seed}"
            try:
                broken, counts = run_seed(seed, callers, features)
            except Exception as error:
                error.add_note(replay)
                raise
            total += counts
            if broken:
                failed += 1
                print(f"{broken[0]}; {replay}", flush=True)
            if seed % 50 == 49:
                print(f"reached seed {seed}", file=sys.stderr)
    print(f"{len(seeds)} seeds, {failed} failed; {dict(total)}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
