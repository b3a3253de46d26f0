"""The table of problems, and what follows from one of its rows."""

import re
from dataclasses import replace

import pytest

from codegen import problems as generator
from tests.harness.pages import ROOT
from wheelsched.cli.check.clearing import hold_unproven
from wheelsched.cli.check.findings import CheckFindings, MemberSummary, ProblemKey
from wheelsched.cli.check.news import CheckState, doubtful_problems, record
from wheelsched.cli.check.overdue import busy_codes
from wheelsched.core import problems
from wheelsched.core.problem_kind import ProblemKind
from wheelsched.core.problems import PROBLEMS, problem_kind
from wheelsched.node.vitals import FSYNC_KEPT_S
from wheelsched.services.queue_problems import DetectedProblem

NEW = ProblemKind(
    "too-hot",
    problems.OVERVIEW | problems.WARNINGS,
    problems.IF_IT_LASTS,
    problems.NAMED_NODES,
    "It is hot.",
    "docs/guides/jobs.md",
    severity="warning",
)


def test_the_reference_accounts_for_every_alert_and_names_no_other():
    alerts = re.findall(r"alert: (\w+)", (ROOT / "conf/prometheus/alerts.yaml").read_text())
    assert set(re.findall(r"`(Wheelsched\w+)`", (ROOT / "docs/reference/problems.md").read_text())) == set(alerts)


def test_every_warning_in_the_source_has_a_row():
    sources = (path.read_text() for package in ("cluster", "node", "services") for path in (ROOT / "wheelsched" / package).rglob("*.py"))
    reported = {code for source in sources for code in re.findall(r'\bRisk\(\s*"([\w-]+)"', source)}
    assert "node-down" in reported
    assert [code for code in reported if code not in PROBLEMS or problems.WARNINGS not in PROBLEMS[code].lists] == []


def test_a_disk_is_slow_only_after_a_single_slow_fsync_would_have_been_forgotten():
    assert PROBLEMS["disk-slow"].warns_after_s > FSYNC_KEPT_S


def test_a_code_of_the_overview_needs_a_severity():
    with pytest.raises(AssertionError, match="severity"):
        replace(NEW, severity=None)


def decisions_about(code):
    """Return whether the check waits before it reports the code, and whether it clears while another node is down."""
    key = ProblemKey("risks", code, subject="n1")
    found = CheckFindings(0, problems={key: ""})
    later = CheckFindings(1, sources={"risks"}, members=MemberSummary({"n1": 10**9, "n2": None}, 1, True))
    _, later = hold_unproven(record(CheckState(b""), found, ["mail"], 0), later)
    return key in doubtful_problems(CheckState(b""), found), key not in later.undecided


def test_an_unknown_code_is_reported_at_once_and_clears_only_when_all_nodes_are_up():
    assert decisions_about(NEW.code) == (False, False)
    assert problem_kind(NEW.code).runbook == "docs/operate/monitoring.md#cluster-warnings"


@pytest.mark.slow
def test_one_row_decides_everything_about_a_new_code(monkeypatch):
    monkeypatch.setitem(PROBLEMS, NEW.code, replace(NEW, means_busy="always"))
    assert decisions_about(NEW.code) == (True, True)
    assert NEW.code in busy_codes({"running": 0})
    assert DetectedProblem(NEW.code, "", 1, 0, "").severity == "warning"
    files = {path.name.removesuffix(".md"): text for path, text in (*generator.python_files(), *generator.other_files())}
    assert '"too-hot",' in files["enums.py"] and '"too-hot",' in files["problems.js"]
    assert "| It is hot. | overview, warnings | warning | if it lasts" in files["problems"]
