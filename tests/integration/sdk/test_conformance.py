"""The conformance suite passes correct workers, and names the rule that each planted fault breaks."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from sdk.conformance import WorkerDidNotStart, check_worker, trial
from sdk.conformance.rules import Rule
from sdk.conformance.runner import Result, open_suite
from sdk.conformance.scenarios import SCENARIOS

# One lane, so that the planted faults are played once and the suite's runs do not compete with each other.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("conformance")]

ROOT = Path(__file__).resolve().parents[3]
WORKERS = ROOT / "sdk/conformance/workers"

# Each fault, with the scenario that catches it, the rule that it breaks, and part of what the suite says that it observed.
PLANTED = {
    "NoHeartbeats": ("heartbeats", "send-heartbeats", "lease_expired after 0 heartbeats"),
    "TrustsOldClaims": ("late-claim", "confirm-old-claims", "started after its lease had expired"),
    "NoBlobs": ("blob", "fetch-blobs", "never requested the blob"),
    "LossyIntegers": ("large-integers", "exact-integers", "the node has {'id': 9007199254740992"),
    "RejectsUnknownFields": ("unknown-fields", "ignore-unknown-fields", "exited with status 1"),
    "MisspellsAField": ("success", "valid-requests", "results"),
    "DropsResults": ("success", "report-success", "the node has None"),
    "NeverRetriesJobs": ("failure", "report-failure", "DEAD after attempt 1"),
    "GivesUpAfterOneHeartbeat": ("heartbeats", "retry-heartbeats", "a heartbeat after a 503"),
    "IgnoresStaleLeases": ("lost-lease", "stop-on-stale-lease", "got 409, but the handler ran on"),
    "NeverExpiresLeases": ("partition", "stop-on-expiry", "the handler to be stopped"),
    "IgnoresCancellation": ("cancel", "stop-on-cancel", "the handler to be stopped"),
    "IgnoresTimeouts": ("timeout", "stop-on-timeout", "the handler to be stopped"),
    "CompletesOnce": ("lost-response", "retry-completions", "the completion to be sent again"),
    "FailsOversizedResults": ("oversized-result", "drop-oversized-results", "it is DEAD"),
    "IgnoresRetryAfter": ("overload", "respect-retry-after", "with Retry-After: 1, and the next one came after"),
    "CrashesOnOverload": ("overload", "keep-claiming", "exited with status 1"),
    "NoFailover": ("heartbeat-failover", "fail-over", "a heartbeat at the other URL"),
    "NoGracePeriod": ("drain", "drain-on-shutdown", ""),
    "NoRelease": ("release", "release-on-shutdown", "running instead of released"),
    "AcknowledgesOnce": ("acknowledge", "acknowledge-first", "got only [503]"),
    "RetriesAcknowledgedTimeouts": ("acknowledged-timeout", "no-retry-after-acknowledging", "asked for a retry"),
    "CheckpointsOnce": ("checkpoint", "save-checkpoints", "it is DEAD after attempt 3"),
    "KeepsOnlyTheFirstLines": ("log", "send-logs", "'9', '10']"),
    "TrustsSwallowedStops": ("release", "report-stops", "'swallow', a stopped attempt is succeeded"),
    "FailsWrappedStops": ("release", "report-stops", "'wrap', a stopped attempt is retryable_failure"),
    "NoHeartbeatsAfterCancellation": ("slow-stop", "keep-lease-until-end", ""),
    "NoHeartbeatsAfterSigterm": ("slow-stop", "keep-lease-until-end", "after SIGTERM"),
    "RetriesAcknowledgedShutdowns": ("acknowledge", "no-retry-after-acknowledging", "the job to become DEAD"),
    "DiesOfSecondSigterm": ("repeated-signal", "ignore-repeated-signal", ""),
    "OnlyClosesClaims": ("abandoned-claim", "abandon-claims", "has used an attempt"),
    "DiesOfPanics": ("failure", "isolate-handlers", "exited with status 1"),
    "RetriesUnencodableResults": ("oversized-result", "drop-oversized-results", "not JSON serializable"),
    "TimeoutStopsAllJobs": ("timeout", "isolate-handlers", "should have been left to finish"),
    "CompletesFiveTimes": ("error-pages", "retry-completions", "the job to become SUCCEEDED"),
    "NoTimeLimits": ("silent-node", "time-out-requests", "the URL that still responds"),
    "TrustsErrorPages": ("heartbeats", "retry-heartbeats", "a proxy's error page"),
    "RunsCancelledWork": ("acknowledge-cancelled", "acknowledge-first", "had cancel_requested"),
    "OmitsCheckpointNumbers": ("checkpoint", "save-checkpoints", "lacks the header"),
    "RepeatsCheckpointNumbers": ("checkpoint", "save-checkpoints", "it is DEAD after attempt 3"),
}


def worker(name: str, *arguments: str) -> list[str]:
    return [sys.executable, str(WORKERS / f"{name}.py"), *arguments]


def run_command_line(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "sdk.conformance", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def planted_results() -> dict[str, Result]:
    """All faults are played at once, because most of the time goes into waiting for something that the worker never does."""
    with open_suite() as suite:

        async def play_all() -> list[Result]:
            return await asyncio.gather(*(suite.run_scenario(worker("faulty", fault), PLANTED[fault][0]) for fault in PLANTED))

        return dict(zip(PLANTED, asyncio.run(play_all()), strict=True))


@pytest.mark.parametrize("name", ["python_sdk", "reference"])
def test_a_correct_worker_passes_every_scenario(name: str) -> None:
    report = check_worker(worker(name))
    assert report.passed, str(report)
    assert [result.scenario for result in report.results] == list(SCENARIOS)


@pytest.mark.soak
@pytest.mark.parametrize("fault", PLANTED)
def test_a_planted_fault_fails_with_its_rule_and_what_was_observed(planted_results: dict[str, Result], fault: str) -> None:
    scenario, rule, observed = PLANTED[fault]
    message = str(planted_results[fault])
    assert message.startswith(f"FAIL {scenario}: rule {rule}: "), message
    assert observed in message.splitlines()[0], message


def test_every_rule_is_specified_and_has_a_planted_fault() -> None:
    specified = re.findall(r"^\| `([a-z-]+)` \|", (ROOT / "docs/reference/worker-protocol.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert sorted(specified) == sorted(Rule) == sorted({rule for _, rule, _ in PLANTED.values()})


def test_the_readme_lists_every_scenario() -> None:
    readme = (ROOT / "sdk/conformance/README.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `([a-z-]+)` \|", readme, re.MULTILINE) == list(SCENARIOS)


def test_the_command_line_runs_the_named_scenarios_and_exits_with_1_if_one_fails() -> None:
    done = run_command_line(shlex.join(worker("faulty", "NoBlobs")), "blob", "failure")
    assert done.returncode == 1, done.stderr
    assert "ok   failure\n" in done.stdout
    assert "FAIL blob: rule fetch-blobs: " in done.stdout
    assert "1 passed, 1 failed. Broken rules: fetch-blobs." in done.stdout


def test_the_command_line_exits_with_2_if_the_program_does_not_exist(tmp_path: Path) -> None:
    missing = str(tmp_path / "missing")
    done = run_command_line(shlex.quote(missing))
    assert (done.returncode, done.stderr) == (2, f"The worker did not start: there is no executable program {missing!r}\n")


def test_a_file_that_cannot_be_executed_is_reported(tmp_path: Path) -> None:
    script = tmp_path / "worker.js"
    script.write_text("// has no interpreter line")
    script.chmod(0o755)
    with pytest.raises(WorkerDidNotStart, match=r"cannot run .*: Exec format error"):
        check_worker([str(script)])


def test_a_worker_that_exits_at_once_is_reported_with_its_escaped_output() -> None:
    with pytest.raises(WorkerDidNotStart, match="exited with status 3 before it sent a claim") as raised:
        check_worker(["sh", "-c", r"printf 'no \033[2J such module'; exit 3"])
    assert str(raised.value).endswith(r"worker: no \x1b[2J such module")


def test_a_program_that_never_claims_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "START_S_MAX", 0.1)
    with pytest.raises(WorkerDidNotStart, match="sent no claim to WHEELSCHED_URL"):
        check_worker(["sleep", "600"])


def test_a_worker_that_ignores_the_lease_it_was_given_is_reported() -> None:
    with pytest.raises(WorkerDidNotStart, match="claimed with lease_s 45, but CONFORMANCE_LEASE_S is 600"):
        check_worker(["env", "CONFORMANCE_LEASE_S=45", *worker("reference")], ["success"])


def test_an_unknown_scenario_is_rejected_with_the_known_names() -> None:
    with pytest.raises(ValueError, match="unknown scenario 'blobs'; expected one of success, failure"):
        check_worker(worker("reference"), ["blobs"])
