"""Each released format behaves as in the last release at every format gate, and moving any gate makes a test fail."""

import functools
import os
import pickle
import subprocess
import sys

import pytest

from tests.formats.gate_logs import gate_logs
from tests.formats.replay import replay
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, ROOT, release_tree
from tests.support.format_gates import format_gates, moved
from tests.unit.engine.test_golden_logs import first_difference
from wheelsched.engine import fast_path
from wheelsched.model.formats import OLDEST_REPLAYED

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("format_gates")]

RELEASED = FORMAT_OF_RELEASE[RELEASES[-1]]
# Opening these gates early changes nothing, because the older format cannot get into the situation.
HARMLESS_IF_EARLY = {
    "overlap.forget_pending_cancel.1": "Format 1 stores no pending cancellation.",
    "job_keys._due_at.2": "Before format 4, no new job is due in the past.",
}
MOVES = [(gate, by) for gate in format_gates() for by in (-1, 1) if by == 1 or gate.name not in HARMLESS_IF_EARLY]


@functools.cache
def logs_and_results(format_version):
    logs = gate_logs(format_version, RELEASED)
    return logs, {name: replay(*log) for name, log in logs.items()}


@pytest.mark.parametrize("format_version", range(OLDEST_REPLAYED, RELEASED + 1))
def test_a_released_format_writes_what_the_last_release_writes(format_version, monkeypatch):
    logs, results = logs_and_results(format_version)
    command = [sys.executable, "-P", ROOT / "tests/formats/replay.py"]
    environment = os.environ | {"PYTHONPATH": str(release_tree(RELEASES[-1]))}
    released = pickle.loads(subprocess.check_output(command, input=pickle.dumps(logs), env=environment))
    monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
    assert [name for name, log in logs.items() if not released[name] == results[name] == replay(*log)] == []


@pytest.mark.parametrize(
    ("gate", "by"),
    [pytest.param(gate, by, id=f"{gate.name}{by:+}", marks=pytest.mark.soak if gate.since < RELEASED else ()) for gate, by in MOVES],
)
def test_a_gate_that_opens_a_format_early_or_late_is_noticed(gate, by, monkeypatch):
    format_version = min(gate.since, gate.since + by)
    logs, results = logs_and_results(format_version)
    monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
    with moved(gate, by):
        differs_from_release = format_version <= RELEASED and any(replay(*log) != results[name] for name, log in logs.items())
        assert differs_from_release or first_difference(format_version), "Add a scenario for this rule to tests/formats/golden.py."
