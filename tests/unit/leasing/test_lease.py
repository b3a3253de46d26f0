"""The rules for holding a lease."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from wheelsched.client import RunningAttempt
from wheelsched.core.errors import BY_CODE, NotFound, StaleLease, WheelschedError
from wheelsched.leasing.lease import HeldLease, LeaseBook, LeaseState, Renewal, judge_item, judge_renewal, needs_confirmation

RENEWED, FAILING, LOST = Renewal(LeaseState.RENEWED), Renewal(LeaseState.FAILING), Renewal(LeaseState.LOST)
CANCELLED = Renewal(LeaseState.RENEWED, cancel_requested=True)


def test_only_two_errors_end_a_lease() -> None:
    judged = {kind: judge_renewal(kind.__new__(kind)) for kind in BY_CODE.values()}
    assert judged == dict.fromkeys(judged, FAILING) | {StaleLease: LOST, NotFound: LOST}


def test_a_404_from_a_proxy_does_not_end_a_lease() -> None:
    error = WheelschedError("no such route")
    vars(error)["status"] = 404
    assert judge_renewal(error) == FAILING


@pytest.mark.parametrize("expected", [RENEWED, CANCELLED])
def test_a_success_passes_on_a_cancellation(expected: Renewal) -> None:
    assert judge_renewal(RunningAttempt(job_id="j", cancel_requested=expected.cancel_requested)) == expected


@pytest.mark.parametrize(("status", "expected"), [(200, RENEWED), (400, FAILING), (404, LOST), (409, LOST), (500, FAILING), (503, FAILING)])
def test_the_status_of_a_batch_item_gives_the_state(status: int, expected: Renewal) -> None:
    assert judge_item(status) is expected.state


def test_a_claim_needs_confirmation_after_two_thirds_of_its_lease() -> None:
    assert [needs_confirmation(age_ms, 300) for age_ms in (0, 200, 201, 900)] == [False, False, True, True]


@pytest.mark.parametrize(
    ("heartbeats", "now_ms", "expected"),
    [
        ({}, 99, "is_held may_start"),
        ({}, 100, "is_held may_start is_renewal_due"),
        ({}, 300, "is_renewal_due"),
        ({100: RENEWED}, 199, "is_held may_start"),
        ({100: RENEWED}, 399, "is_held may_start is_renewal_due"),
        ({100: RENEWED}, 400, "is_renewal_due"),
        ({100: FAILING}, 299, "is_held may_start is_renewal_due"),
        ({100: FAILING}, 300, "is_renewal_due has_lapsed"),
        ({100: FAILING, 900: RENEWED}, 901, "is_held may_start"),
        ({100: CANCELLED}, 101, "is_held"),
        ({100: CANCELLED, 200: RENEWED}, 201, "is_held"),
        ({100: LOST}, 101, "has_lapsed"),
        ({100: LOST, 99: RENEWED}, 101, "has_lapsed"),
    ],
)
def test_a_lease_follows_its_heartbeats(heartbeats: dict[int, Renewal], now_ms: int, expected: str) -> None:
    lease = HeldLease("a", lease_ms=300, expires_at_ms=300)
    for sent_at_ms, renewal in heartbeats.items():
        lease.on_renewal(renewal, sent_at_ms)
    assert [name for name in ("is_held", "may_start", "is_renewal_due", "has_lapsed") if getattr(lease, name)(now_ms)] == expected.split()


def book_of(*tokens: str) -> LeaseBook:
    book = LeaseBook()
    for token in tokens:
        book.add(token, lease_ms=300, expires_at_ms=300)
    return book


def test_a_lease_counts_from_the_sending_of_the_heartbeat() -> None:
    book = book_of("a")
    book.on_extended("a", sent_at_ms=100, progress=None, cancel_requested=False)
    assert book.is_held("a", 399) and not book.is_held("a", 400)
    assert book.take_expired(399) == []
    assert book.take_expired(400) == ["a"]
    assert book.next_expiry_ms() is None


def test_an_answer_to_an_older_heartbeat_does_not_shorten_a_lease() -> None:
    book = book_of("a")
    book.on_extended("a", sent_at_ms=200, progress=None, cancel_requested=False)
    book.on_extended("a", sent_at_ms=100, progress=None, cancel_requested=False)
    assert book.is_held("a", 499)


def test_progress_is_sent_until_it_has_arrived_and_the_last_counts() -> None:
    book = book_of("a")
    book.set_progress("a", b"1")
    assert book.beats() == [("a", b"1")]
    book.set_progress("a", b"2")
    book.on_extended("a", sent_at_ms=1, progress=b"1", cancel_requested=False)
    assert book.beats() == [("a", b"2")]
    ((_, progress),) = book.beats()
    book.on_extended("a", sent_at_ms=2, progress=progress, cancel_requested=False)
    assert book.beats() == [("a", None)]
    assert not book.set_progress("gone", b"1")


def test_a_cancel_request_is_reported_once() -> None:
    book = book_of("a")
    assert book.on_extended("a", sent_at_ms=1, progress=None, cancel_requested=True)
    assert not book.on_extended("a", sent_at_ms=2, progress=None, cancel_requested=True)


def test_a_lease_is_lost_only_once() -> None:
    book = book_of("a")
    assert book.remove("a")
    assert not book.remove("a")
    assert book.take_expired(10**9) == []
    book.remove("a")


class LeaseMachine(RuleBasedStateMachine):
    """Compares the book with a dictionary of each token's expiry."""

    def __init__(self) -> None:
        super().__init__()
        self.book = LeaseBook()
        self.model: dict[str, int] = {}
        self.now_ms = 0
        self.count = 0

    @rule(ms=st.integers(0, 400))
    def advance(self, ms: int) -> None:
        self.now_ms += ms
        assert sorted(self.book.take_expired(self.now_ms)) == sorted(t for t, end in self.model.items() if end <= self.now_ms)
        self.model = {token: end for token, end in self.model.items() if end > self.now_ms}

    @rule()
    def add(self) -> None:
        self.count += 1
        self.book.add(f"t{self.count}", lease_ms=300, expires_at_ms=self.now_ms + 300)
        self.model[f"t{self.count}"] = self.now_ms + 300

    @precondition(lambda self: self.model)
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        token = data.draw(st.sampled_from(sorted(self.model)))
        self.book.on_extended(token, sent_at_ms=self.now_ms, progress=None, cancel_requested=False)
        self.model[token] = max(self.model[token], self.now_ms + 300)

    @invariant()
    def agrees(self) -> None:
        assert sorted(token for token, _ in self.book.beats()) == sorted(self.model)
        assert all(self.book.is_held(token, self.now_ms) for token in self.model)
        assert self.book.next_expiry_ms() == min(self.model.values(), default=None)


TestLeaseMachine = LeaseMachine.TestCase
TestLeaseMachine.settings = settings(max_examples=30)


def test_a_token_is_added_once() -> None:
    book = book_of("a")
    with pytest.raises(AssertionError):
        book.add("a", lease_ms=1, expires_at_ms=1)
