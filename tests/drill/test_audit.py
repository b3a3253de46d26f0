"""Each rule of the drill's audit, on a clean record and on doctored copies of it."""

import pytest

from tests.drill import faults, report
from tests.drill.audit import CARD, RULES, Evidence, audit, repeats_by_cause
from tests.drill.record import Event, Record

INVOICE = "invoice-2027-03-1"
BOOKS = [("charges", INVOICE, 900), ("mail", INVOICE, 900), ("mail", "summary-2027-03", 900), ("transfers", "refund-1", 500)]


def event(kind, token=None, **fields):
    return {"kind": kind, "at": 100, "job": "job_1", "token": token} | fields


def started(token, attempt, **fields):
    facts = {"reference": INVOICE, "queue": "invoices", "key": "key_1", "max_attempts": 3, "due_at": 100, "is_fenced": True}
    return event("started", token, attempt=attempt, **facts | fields)


def step(token, name, state):
    return event("step", token, step=name, state=state)


def dead(**fields):
    return event("dead", **{"queue": "invoices", "error": "ConnectionError", "max_attempts": 3} | fields)


def retried(waits_s, planned_s):
    return event("retried", delays_s=[2, 1, 900], waits_s=waits_s, planned_s=planned_s)


def batch(*jobs, is_suspect=False, raises=False):
    return event("batch", job=None, runs=[[job, 1, is_suspect] for job in jobs], max_size=2, raises=raises)


def wait(*results, accepted=(), rejected=(), timeout_s=0):
    """Return the events of a finished job whose runs got these results from one wait."""
    signals = [event("signalled", name="paid", value=value, is_accepted=True) for value in accepted]
    signals += [event("signalled", name="paid", value=value, is_accepted=False) for value in rejected]
    passed = [event("waited", 20, name="paid", value=value) for value in results]
    return [event("waiting", 20, name="paid", timeout_s=timeout_s), *signals, *passed, event("waits_due", names=["paid"])]


def parent_and_child(outcome):
    child = [started(5, 1, job="child"), event("ended", 5, job="child", outcome=outcome)]
    return [event("children_due", job="parent", children=["child"]), *child, started(6, 1, job="parent")]


# An invoice has saved one step and failed. Its second attempt is running.
CLEAN = [
    event("ready", job=None),
    event("expected", reference=INVOICE, any_of=[["charges", "mail"]]),
    started(10, 1),
    step(10, "charge", "started"),
    step(10, "charge", "saved"),
    event("ended", 10, outcome="raised", error="ConnectionError"),
    event("reported", 10, outcome="retryable_failure"),
    started(20, 2),
    event("log", text="charging card ************4242"),
]
SUCCEEDED = [event("ended", 20, outcome="returned"), event("reported", 20, outcome="succeeded")]
REJECTED = [step(20, "mail", "rejected"), event("ended", 20, outcome="raised"), event("reported", 20, outcome="retryable_failure")]
FATAL = [event("ended", 20, outcome="raised"), event("reported", 20, outcome="fatal_failure")]
NEW_STEP = [step(20, "mail", "started"), step(20, "mail", "saved")]
ACKNOWLEDGED_TWICE = [event("acknowledged", 20), started(30, 3), event("acknowledged", 30)]


def evidence_of(events=(), books=()):
    return Evidence([Event(fields, index=index) for index, fields in enumerate([*CLEAN, *events])], [*BOOKS, *books])


def problems_of(evidence):
    return {(number, finding.problem) for number, findings in audit(evidence).items() for finding in findings}


VIOLATIONS = [
    (1, "charged twice", [], [("charges", "order-1", 100)] * 2),
    (1, "done twice", [], [("mail", INVOICE, 900)]),
    (1, "wrong summary", [], [("charges", "invoice-2027-03-2", 100)]),
    (2, "never happened", [event("expected", reference=INVOICE, any_of=[["charges", "documents"]])], []),
    (2, "never started in a quiet cluster", [event("stalled", queue="nightly")], []),
    (2, "never finished", [event("unfinished", queue="summaries", error="SCHEDULED")], []),
    (3, "ran early", [started(30, 3, at=99.99)], []),
    (3, "ran early", [event("due", job=None, reference=INVOICE, due_at=101)], []),
    (3, "started after its cancellation", [event("cancelled", attempt=2), started(30, 3)], []),
    (3, "started after its cancellation", [event("cancelled", job=None, reference=INVOICE, attempt=0), started(30, 3)], []),
    (4, "ran again after a confirmed outcome", [*SUCCEEDED, started(30, 3)], []),
    (4, "ran again after a confirmed outcome", [*SUCCEEDED, event("redriven", job="parent", children=["job_1"]), started(30, 3)], []),
    (4, "ran again after a confirmed outcome", [*FATAL, event("redriven", job="parent", children=["job_2"]), started(30, 3)], []),
    (4, "idempotency key changed", [started(30, 3, key="key_2")], []),
    (4, "idempotency key changed", [*SUCCEEDED, event("rewound", job=None), started(30, 1, key="key_2")], []),
    (4, "fencing token repeated", [started(20, 2)], []),
    (4, "fencing token fell", [started(15, 3)], []),
    (4, "a saved step ran again", [step(20, "charge", "started")], []),
    (4, "a step that cannot be saved ran again", [*REJECTED, started(30, 3), step(30, "mail", "started")], []),
    (5, "more runs than attempts", [started(30, 3), started(40, 3)], []),
    (5, "more runs than attempts", [*NEW_STEP, started(30, 3), started(40, 4), started(50, 5)], []),
    (5, "more runs than attempts", [started(30, 3), step(30, "mail", "started"), started(40, 4), step(40, "mail", "started")], []),
    (5, "acknowledged work ran again", ACKNOWLEDGED_TWICE, []),
    (5, "acknowledged work ran again", [], [("transfers", "refund-1", 500)]),
    (6, "a correct handler's job died in invoices", [dead()], []),
    (6, "a correct handler's job died in invoices", [dead(error="TimedOut", timeouts=5)], []),
    (6, "a correct handler's job died in invoices", [dead(error="worker_lost: the lease expired")], []),
    (6, "a correct handler's job died in celery", [dead(queue="celery", error="celery.exceptions.Reject: no response")], []),
    (6, "a correct handler's job died in invoices", [dead(error="QuotaExceeded")], []),
    (6, "a correct handler's job died in invoices", [event("fault", 20, fault=faults.BUG), event("redriven"), started(30, 3), dead()], []),
    (7, "card number in a job log", [event("log", text=f"charging card {CARD}")], []),
    (3, "ran although it was cancelled as not started", [event("withdrawn")], []),
    (3, "a parent ran before its children had succeeded", parent_and_child("fatal"), []),
    (
        3,
        "a parent ran before its children had succeeded",
        [*parent_and_child("raised"), event("ended", job="child", outcome="returned")],
        [],
    ),
    (4, "ran again after a confirmed outcome", [*SUCCEEDED, event("backfilled_again", jobs=["job_2"]), started(30, 3)], []),
    (4, "ran again after a confirmed outcome", [*SUCCEEDED, started(30, 3), event("backfilled_again", jobs=["job_1"])], []),
    (4, "a repeated backfill kept its idempotency key", [*SUCCEEDED, event("backfilled_again", jobs=["job_1"]), started(30, 1)], []),
    (10, "a warning in the healthy phase", [event("warned", name="n1", text="[warning] backup_gap")], []),
    (8, "wrong retry delays", [retried([2, 0.9], 900)], []),
    (8, "wrong retry delays", [retried([2, 1], 899)], []),
    (8, "wrong retry delays", [retried([2, 1], 901)], []),
    (8, "wrong retry delays", [retried([2], 900)], []),
    (8, "wrong retry delays", [retried([2, 1], None)], []),
    (8, "deleted before its retention had ended", [event("deleted", finished_at=41, retention_s=0)], []),
    (8, "deleted before its retention had ended", [event("deleted", finished_at=31, retention_s=70)], []),
    (
        8,
        "ran with another payload than the stored one",
        [event("value_due", job="b", value="new"), started(1, 1, job="b", value="old")],
        [],
    ),
    (8, "a replaced job was retried after its successor had started", [event("replaced", successor="b"), started(15, 1, job="b")], []),
    (8, "a backfill missed runs", [event("checked", problem="a backfill missed runs", expected=4, found=3)], []),
    (9, "a batch was too large", [batch("a", "b", "c")], []),
    (9, "a suspect shared a batch", [batch("a", "b", is_suspect=True)], []),
    (9, "a batch handler got an attempt twice", [batch("a", "b"), batch("a")], []),
    (9, "a batch handler got an attempt twice", [batch("a", raises=True), batch("a")], []),
    (9, "a batch handler got an attempt twice", [batch("a", "b", raises=True), batch("a", "b")], []),
    (11, "a wait was skipped", wait(), []),
    (11, "a wait ended in two ways", wait(None, "a", accepted="a"), []),
    (11, "an accepted signal was not seen", wait(None, accepted="a"), []),
    (11, "an accepted signal was not seen", wait("a", accepted="ab"), []),
    (11, "a wait got a signal that was not accepted", wait("a"), []),
    (11, "a wait got a signal that was not accepted", wait("a", accepted="a", rejected="a"), []),
    (11, "a wait timed out early", wait(None, timeout_s=1), []),
]


@pytest.mark.parametrize(("number", "problem", "events", "books"), VIOLATIONS, ids=[f"{case[0]}: {case[1]}" for case in VIOLATIONS])
def test_a_doctored_record_breaks_exactly_one_rule(number, problem, events, books):
    assert problems_of(evidence_of(events, books)) == {(number, problem)}


def test_every_rule_has_a_doctored_record():
    assert {case[0] for case in VIOLATIONS} == set(range(1, len(RULES) + 1))


ALLOWED = {
    "a retry": SUCCEEDED,
    "an overloaded machine": [dead(error="TimedOut", max_attempts=12, timeouts=6)],
    "a very late start": [started(30, 3, at=1e9)],
    "cancelled work": [event("expected", reference="order-1", any_of=[["charges"]]), event("waived", reference="order-1")],
    "a claim that preceded the cancellation": [event("cancelled", attempt=3), started(30, 3)],
    "a stalled worker that records its run last": [started(40, 4, max_attempts=4), started(30, 3, max_attempts=4)],
    "a shutdown that uses no attempt": [event("released", 20), started(30, 2), started(40, 3)],
    "a new step, which starts the count again": [*NEW_STEP, started(30, 3), started(40, 4)],
    "a new step whose response was lost": [step(20, "mail", "started"), started(30, 3), started(40, 4)],
    "a new step before a shutdown": [*NEW_STEP, event("released", 20), started(30, 2), started(40, 3), started(50, 4)],
    "a redrive": [event("fault", 20, fault=faults.BUG), started(30, 3), dead(), event("redriven"), started(40, 4)],
    "a parent's redrive": [*FATAL, event("redriven", job="parent", children=["job_1"]), started(30, 3)],
    "an error after an acknowledgement": [event("ended", 20, outcome="raised"), *ACKNOWLEDGED_TWICE],
    "a retry over a quota": [dead(queue="celery", error="celery.exceptions.Reject: wheelsched rejected the request: its limit is 1")],
    "acknowledged work whose worker was lost": [dead(queue="transfer", error="worker_lost: the lease expired")],
    "a withdrawn job that never ran": [event("withdrawn", job="job_2")],
    "a parent whose child has succeeded": parent_and_child("returned"),
    "a backfill with again": [*SUCCEEDED, event("backfilled_again", jobs=["job_1"]), started(30, 1, key="key_2")],
    "retries that start late": [retried([50, 1], 900)],
    "a deletion after the retention": [event("deleted", finished_at=30, retention_s=70)],
    "a changed job": [event("value_due", job="b", value="new"), started(1, 1, job="b", value="new")],
    "a replaced job that was retried before its successor started": [event("replaced", successor="b"), started(25, 1, job="b")],
    "warnings on a busy machine": [event("warned", text="[warning] backup_gap"), event("warned", text="[warning] peers_slow")],
    "a declined refund": [event("warned", text="ERROR job job_1 in queue transfer is dead after attempt 1: HTTP Error 402")],
    "a repeated signal, and another value": wait("a", "a", accepted="aa", rejected="b", timeout_s=1),
    "a signal after the timeout": wait(None, None, rejected="a"),
    "a promised result": [event("checked", problem="a backfill missed runs", expected=4, found=4)],
    "a failed batch whose jobs run alone": [batch("a", "b", raises=True), batch("a", raises=True), batch("b"), batch("c", is_suspect=True)],
}


@pytest.mark.parametrize("events", ALLOWED.values(), ids=ALLOWED)
def test_what_the_guarantees_allow_breaks_no_rule(events):
    assert problems_of(evidence_of(events)) == set()


def test_repeats_are_counted_by_cause():
    evidence = evidence_of([event("released", 20), started(30, 2), started(40, 3)])
    assert repeats_by_cause(evidence) == {"retry after an error": 1, "graceful shutdown": 1, "worker or receiver died": 1}


def test_a_release_counts_as_a_wait_only_until_the_run_has_passed_that_wait():
    second = [event("waiting", 20), event("released", 20)]
    third = [started(30, 2), event("waiting", 30), event("waited", 30), event("released", 30)]
    evidence = evidence_of([*second, *third, started(40, 2)])
    assert repeats_by_cause(evidence) == {"retry after an error": 1, "wait": 1, "graceful shutdown": 1}


def test_a_failure_shows_the_actions_and_the_history_of_the_job():
    evidence = evidence_of([event("action", job=None, name="Kill a node"), step(20, "charge", "started")])
    text = "\n".join(report.failure(evidence, audit(evidence)))
    assert "Kill a node" in text and "Rule 4: a saved step ran again: job_1 charge" in text and "outcome='retryable_failure'" in text


def test_a_line_that_a_kill_cut_short_hides_no_other(tmp_path):
    record = Record(tmp_path)
    (tmp_path / "record.jsonl").write_text('\n{"kind": "sta')
    assert record.events() == []
    record.add("ready")
    assert [each.kind for each in record.events()] == ["ready"]


@pytest.mark.parametrize(
    ("ending", "problems"),
    [
        (["released"], ["a step was skipped", "a step's effect was repeated"]),
        (["reported", "interrupted"], ["a step was skipped", "a step's effect was repeated"]),
        (["interrupted", "released"], ["a step was skipped"]),
        ([], ["a step was skipped"]),
    ],
)
def test_an_effect_is_never_skipped_and_repeats_only_after_an_interruption(ending, problems):
    first = [started(1, 1), event("effect", 1, step="a"), *(event(kind, 1) for kind in ending)]
    events = [*first, started(2, 2), event("effect", 2, step="a"), event("effects_due", steps=["a", "b"])]
    findings = audit(Evidence([Event(each, index=index) for index, each in enumerate(events)], []))
    assert [finding.problem for found in findings.values() for finding in found] == problems


@pytest.mark.parametrize(
    ("runs", "applied", "is_wrong"),
    [([0, 0, 1], [0, 0, 1], False), ([0, 1, 0, 1], [0, 1], True), ([0, 1], [1, 0], True), ([0, 1], [0], True)],
)
def test_a_ledger_is_started_and_applied_in_order(runs, applied, is_wrong):
    events = [event("entry_started", token, account="ada", number=number) for token, number in enumerate(runs)]
    events += [*(event("entry_applied", account="ada", number=number) for number in applied), event("entries_due", account="ada", count=2)]
    findings = audit(Evidence([Event(each, index=index) for index, each in enumerate(events)], []))
    assert [finding.problem for found in findings.values() for finding in found] == ["a ledger was not applied in order"] * is_wrong
