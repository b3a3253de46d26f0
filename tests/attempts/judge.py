"""Runs generated handlers on today's SDK. A case may be wrong only because of a documented limit.

This command checks 6,000 cases, from the seeds 0 to 99:

    python -m tests.harness.isolation python -m tests.attempts.judge 0 100
"""

import json
import subprocess
import sys
from collections import Counter
from itertools import product

from tests.attempts.programs import CASES_PER_SEED, cases_of
from tests.harness.releases import ROOT

# docs/contributing/correctness.md explains each, and the manual shows the safe way.
LIMITS = {
    "skipped: rollback",
    "repeated: closed client",
    "repeated: anyio group",
    "repeated: nested group",
    "failed: anyio deadline around gather",
}


def judge(keys):
    """Return a description of each unexplained case by its (seed, index) pair, and how many cases fell into each class."""
    printed = subprocess.check_output([sys.executable, "-m", "tests.attempts.programs"], input=json.dumps(keys), text=True, cwd=ROOT)
    faults, counts = {}, Counter()
    for key, problems in zip(keys, json.loads(printed), strict=True):
        if LIMITS.issuperset(problems):
            counts[problems[0] if problems else "right"] += 1
        else:
            case = cases_of(key[0])[key[1]]
            faults[key] = f"{case.event}: {problems}: {case.program}"
    return faults, counts


def keys_of(first_seed, end_seed):
    return list(product(range(int(first_seed), int(end_seed)), range(CASES_PER_SEED)))


def main(first_seed, end_seed):
    faults, counts = judge(keys_of(first_seed, end_seed))
    for key, description in faults.items():
        print(key, description)
    for name, count in {**counts, "unexplained cases": len(faults)}.items():
        print(f"{count:6} {name}")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
