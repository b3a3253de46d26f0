"""Compares today's SDK with earlier releases on generated handlers. A case that was right in a release must be right now.

A case that is wrong in every release must be due to a documented limit.

Only the cases that are wrong in the candidate are run on the releases. The first command checks 6,000 cases, from the seeds 0 to 99. The
second treats a release as the candidate, and so lists the regressions that it had:

    python -m tests.harness.isolation python -m tests.attempts.compare 0 100
    python -m tests.harness.isolation python -m tests.attempts.compare 0 20 0e3c9c55
"""

import json
import subprocess
import sys
import tempfile
from collections import Counter
from itertools import product
from pathlib import Path

from tests.attempts.programs import CASES_PER_SEED, cases_of
from tests.harness.releases import ROOT, release_tree

TODAY = "today"
RELEASES = ("7d1717f1", "0e3c9c55", "66ac82d8", "ce998c4c", "f177655f", TODAY)
# Where 0.4.0 and 0.5.0 disagree and only one can be served. Each excuses only a case that 0.5.0 gets wrong too.
DISAGREEMENTS = {
    "skipped: rollback": "A handler leaves between two steps, which rolls back a transaction around them.",
    "skipped: swallowed soft timeout": "The soft timeout comes before a step, not during a save, so a loop that swallows it skips one.",
}
# What no release prevents. docs/contributing/correctness.md explains each, and the manual shows the safe way.
LIMITS = {
    *DISAGREEMENTS,
    "repeated: closed client",
    "repeated: anyio group",
    "repeated: nested group",
    "failed: anyio deadline around gather",
}


def verdicts_of(release, keys):
    """Return the problems of the cases with these (seed, index) pairs."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "wheelsched").symlink_to((ROOT if release == TODAY else release_tree(release)) / "wheelsched")
        Path(folder, "tests").symlink_to(ROOT / "tests")
        printed = subprocess.check_output([sys.executable, "-m", "tests.attempts.programs"], input=json.dumps(keys), text=True, cwd=folder)
    return dict(zip(keys, json.loads(printed), strict=True))


def compare(keys, candidate=TODAY):
    """Return a description of each regression or unexplained case by its key, and how many cases fell into each class."""
    wrong = {key: problems for key, problems in verdicts_of(candidate, keys).items() if problems}
    earlier = {release: verdicts_of(release, list(wrong)) for release in RELEASES[: RELEASES.index(candidate)] if wrong}
    faults, counts = {}, Counter(right=len(keys) - len(wrong))
    for key, problems in wrong.items():
        right_in = [release for release, verdicts in earlier.items() if not verdicts[key]]
        if not right_in and LIMITS.issuperset(problems):
            counts[f"wrong in every release, {problems[0]}"] += 1
        elif right_in == ["7d1717f1"] and DISAGREEMENTS.keys() >= set(problems):
            counts[DISAGREEMENTS[problems[0]]] += 1
        else:
            case = cases_of(key[0])[key[1]]
            faults[key] = f"{case.event}: {problems}, and right in {right_in}: {case.program}"
    return faults, counts


def keys_of(first_seed, end_seed):
    return list(product(range(int(first_seed), int(end_seed)), range(CASES_PER_SEED)))


def main(first_seed, end_seed, candidate=TODAY):
    faults, counts = compare(keys_of(first_seed, end_seed), candidate)
    for key, description in faults.items():
        print(key, description)
    for name, count in {**counts, "regressions or unexplained cases": len(faults)}.items():
        print(f"{count:6} {name}")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
