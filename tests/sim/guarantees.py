"""Check one of the main guarantees with fixed seeds, or show that the same check catches a planted bug."""

from __future__ import annotations

import argparse
import logging
import sys
import textwrap
from collections.abc import Sequence
from typing import Final, NamedTuple

from tests.harness.logs import quiet_logs
from tests.sim import mutants


class Evidence(NamedTuple):
    """A simulation and a bug from `mutants.py`. A failure counts as catching the bug only if its message contains `violation`."""

    simulation: str
    seed_count: int
    bug: str
    violation: str


GUARANTEES: Final = {
    "never-lost": Evidence("cluster_sim", 50, "acknowledge before fsync", "acknowledged_is_durable"),
    "never-early": Evidence("node", 60, "held mark ignored", "is QUEUED, expected SCHEDULED"),
    "triggered-once": Evidence("schedules", 25, "missed occurrence over a backfilled one", "one_job_per_occurrence"),
    "one-live-lease": Evidence("plan new_leader", 10, "lease unknown until its row is read", "one_live_lease"),
    "fencing-tokens": Evidence("cluster_sim", 50, "fencing counter not saved", "token_grows"),
}


def find_failure(evidence: Evidence) -> AssertionError | None:
    """Run the seeds in order, and return the first failure."""
    run = mutants.runner_of(evidence.simulation)
    for seed in range(1, evidence.seed_count + 1):
        try:
            run(seed)
        except AssertionError as failure:
            print(f"seed {seed} failed")
            return failure
        print(f"seed {seed} passed", flush=True)
    return None


def reason_of(failure: AssertionError) -> str:
    """Return the message of the check that failed, which may have been in one of a node's tasks."""
    cause = failure.__cause__ or failure
    while isinstance(cause, ExceptionGroup):
        cause = cause.exceptions[0]
    return str(cause)


def check(evidence: Evidence) -> int:
    if failure := find_failure(evidence):
        print(f"{failure}\nFAILED: {reason_of(failure)}")
        return 1
    print(f"All {evidence.seed_count} seeds passed.")
    return 0


def check_with_bug(evidence: Evidence) -> int:
    (bug,) = [bug for bug in mutants.BUGS if bug.name == evidence.bug]
    print(f'Planting "{bug.name}" from tests/sim/mutants.py, in this process only.')
    with mutants.planted(bug):
        failure = find_failure(evidence)
    if failure is None:
        print("FAILED: no seed caught the bug.")
        return 1
    reason = reason_of(failure)
    if evidence.violation not in reason:
        print(f'{failure}\nFAILED: expected "{evidence.violation}", but got: {reason}')
        return 1
    print(f"Caught the bug: {textwrap.shorten(reason, 200)}")
    return 0


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("python -m tests.sim guarantee", description=__doc__)
    parser.add_argument("name", choices=GUARANTEES)
    parser.add_argument("--plant-bug", action="store_true", help="break the guarantee, and succeed only if the check notices")
    options = parser.parse_args(arguments)
    quiet_logs(logging.CRITICAL)  # Nodes log injected faults as errors, which would look like failures here.
    evidence = GUARANTEES[options.name]
    return check_with_bug(evidence) if options.plant_bug else check(evidence)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
