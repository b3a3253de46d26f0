"""The rules of `wheelsched check` that are hard to reach through a node."""

from msgspec.structs import replace

from wheelsched.cli.check import news
from wheelsched.cli.check.findings import CheckFindings, FailureKey, FailureTally, ProblemKey, ReadPosition

HOUR_MS = 3_600_000
NOW_MS = 100 * HOUR_MS
NEW_STATE = news.CheckState(b"salt")


def deliver(state, found):
    state = news.record(state, found, ["mail"], HOUR_MS)
    due, ledger = news.take_news(state.ledgers["mail"], found, 6 * HOUR_MS)
    return replace(state, ledgers={"mail": ledger}), due


def test_a_problem_that_moves_between_the_overview_and_the_risks_neither_clears_nor_repeats():
    old = CheckFindings(NOW_MS, problems={ProblemKey("overview", "node-down"): "n3"}, sources={"overview"})
    new = CheckFindings(NOW_MS, problems={ProblemKey("risks", "node-down"): "n3"}, sources={"overview", "risks"})
    state, counts = NEW_STATE, []
    for found in (old, new) * 2:
        state, due = deliver(state, found)
        counts.append((len(due.problems), len(due.cleared)))
    assert counts == [(1, 0), (1, 0), (0, 0), (0, 0)]


def test_a_problem_that_began_and_ended_while_a_destination_was_down_is_still_mentioned():
    key = ProblemKey("risks", "disk-low")
    undelivered = news.record(NEW_STATE, CheckFindings(NOW_MS, problems={key: "full"}), ["mail"], HOUR_MS)
    assert deliver(undelivered, CheckFindings(NOW_MS, sources={"risks"}))[1].cleared == [key]


def test_a_position_in_the_future_is_ignored():
    state = replace(NEW_STATE, from_ms=2 * NOW_MS, positions={"acme/": ReadPosition(2 * NOW_MS)})
    assert state.position("acme/", NOW_MS, HOUR_MS).from_ms == NOW_MS - HOUR_MS


def test_groups_beyond_the_limit_are_counted_by_queue(monkeypatch):
    monkeypatch.setattr(news, "GROUPS_MAX", 2)
    failures = {FailureKey("acme", "shop", name, "dead"): FailureTally(1, 0, 0, "job") for name in "abcde"}
    _, due = deliver(NEW_STATE, CheckFindings(NOW_MS, failures=failures))
    assert {key.work: tally.jobs for key, tally in due.failures.items()} == {"a": 1, "b": 1, "": 3}
