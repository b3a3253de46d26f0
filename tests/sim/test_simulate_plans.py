"""Short stories of a cluster, each built around one hazard; and the bugs that each was written for, which it has to find at once."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.harness.logs import quiet_logs
from tests.harness.process import share
from tests.harness.seeds import fresh_seed
from tests.sim import mutants
from tests.sim.simulate_plans import PLANS, run_plan

FIXED = range(1, 1 + share(2))


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet_logs()


@pytest.mark.parametrize("plan", PLANS)
def test_a_cluster_keeps_its_promises_where_it_is_hard(plan: str) -> None:
    for seed in FIXED:
        run_plan(plan, seed)


@pytest.mark.soak
@pytest.mark.parametrize("plan", PLANS)
def test_a_plan_holds_with_a_new_seed(plan: str) -> None:
    seed = fresh_seed()
    print("fresh seed:", seed)
    run_plan(plan, seed)


@pytest.mark.soak
def test_the_same_seed_gives_the_same_history_in_another_process() -> None:
    script = "from tests.sim.simulate_plans import *; quiet_logs(); print(run_plan('held', 1).trace_hash())"
    runs = [
        subprocess.run([sys.executable, "-c", script], env={"PYTHONHASHSEED": seed, "PYTHONPATH": "."}, capture_output=True, text=True)
        for seed in ("1", "2")
    ]
    assert runs[0].returncode == 0, runs[0].stderr
    assert runs[0].stdout == runs[1].stdout and len(runs[0].stdout) > 30


# (planted bug, who finds it)
FOUND_AT_ONCE = [
    ("single node responds before fsync", "node"),
    ("lease unknown until its row is read", "plan new_leader"),
    pytest.param("cap before all leases are read", "plan new_leader", marks=pytest.mark.soak),
    ("groups fire together or not at all", "plan two_quorums"),
    pytest.param("missed occurrence over a backfilled one", "schedules", marks=pytest.mark.soak),
    ("redriven run counts before it begins", "schedules"),
    pytest.param("pause loses what waits for its start", "schedules", marks=pytest.mark.soak),
    pytest.param("schedule that cannot be computed", "schedules", marks=pytest.mark.soak),
    ("change sent again without its number", "plan lost_answers"),
    ("draining node offers nothing", "plan drain"),
    ("lost entries told one by one", "plan lost_entries"),
    ("new zone data for groups of others", "simulate zones"),
    ("stored times read with other zone data", "plan other_zones"),
    ("deletion follows a wrong clock", "plan undone_steps"),
]
# Seeds that are tried first. Where one shows its bug no more the test only takes longer; `python -m tests.sim.mutants` names the next.
SHOWN_BY = {"cap before all leases are read": 13, "missed occurrence over a backfilled one": 10, "pause loses what waits for its start": 5}


@pytest.mark.parametrize(("name", "hunter"), FOUND_AT_ONCE)
def test_a_planted_bug_is_found_at_once(name: str, hunter: str) -> None:
    (bug,) = [bug for bug in mutants.BUGS if bug.name == name]
    catch = mutants.hunt(bug, first=SHOWN_BY.get(name, 1))
    assert catch.by == hunter, f"{name} survived {catch.schedules} schedules"
