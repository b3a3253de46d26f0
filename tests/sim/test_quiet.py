"""A due job starts after any one fault without further requests, and the simulation notices when a periodic repair is missing."""

import subprocess
import sys

import pytest

from tests.harness.releases import ROOT
from tests.sim.quiet.faults import FAULTS
from tests.sim.quiet.features import FEATURES
from tests.sim.quiet.seeds import plan_of

pytestmark = pytest.mark.timeout(3600)

CI_SEED_COUNT = 3 * len(FEATURES)


def simulate(arguments):
    """Run a simulator in a new process, because it forks, and return its exit code and output."""
    done = subprocess.run([sys.executable, "-m", "tests.sim", *arguments.split()], cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def assert_finds_a_stall(arguments):
    """Search from a seed that is known to stall. If a change of timing lets that one pass, a later seed will do."""
    code, output = simulate(f"quiet --seeds 30000 --fail-fast {arguments}")
    assert code == 1 and "a due job did not start" in output, output


def test_the_first_seeds_cover_every_feature_and_fault():
    plans = [plan_of(seed) for seed in range(CI_SEED_COUNT)]
    assert ({plan.feature for plan in plans}, {plan.fault for plan in plans}) == (set(FEATURES), set(FAULTS))


@pytest.mark.parametrize("seed_count", [CI_SEED_COUNT, pytest.param(5_000, marks=pytest.mark.soak)])
def test_a_due_job_starts_in_a_quiet_cluster(seed_count):
    code, output = simulate(f"quiet --seed 0 --seeds {seed_count}")
    assert code == 0 and f"{seed_count} seeds, 0 failed" in output, output


@pytest.mark.parametrize(
    "arguments",
    [
        "missing-reports --seed 521 --features queue-concurrency --faults pause",
        "usage-reports --seed 495 --features queue-concurrency --faults lost-message",
        "demand-digests --seed 20 --features flow --faults lost-message",
        "repeated-offers --seed 260 --features plain --faults lost-message",
        pytest.param("promise-expiry --seed 2403 --features resumed-queue --faults restart", marks=pytest.mark.soak),
        pytest.param("lost-tokens --seed 3540 --features daily-rate --faults lost-message", marks=pytest.mark.soak),
    ],
    ids=lambda arguments: arguments.split()[0],
)
@pytest.mark.soak
def test_the_simulation_fails_without_a_renewal(arguments):
    assert_finds_a_stall(f"--without {arguments}")


@pytest.mark.soak
def test_real_nodes_start_a_job_after_every_brief_pause():
    code, output = simulate("brief-pauses --pauses 100 --within 60")
    assert code == 0, output
