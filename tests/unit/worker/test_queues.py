"""Which queue a worker serves next, however many it has."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from tests.support import worker_tasks
from tests.support.fake_server import FakeServer, Fault
from tests.unit.worker.test_worker import app_of, running, wait
from wheelsched.core.errors import Forbidden, InvalidRequest, Unavailable
from wheelsched.worker import Job
from wheelsched.worker.running.lanes import Claimer, Lane, is_invalid_claim

pytestmark = pytest.mark.blocking_allowed


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


@pytest.mark.parametrize(("options", "expected"), [({}, "abcabcaa"), ({"strict_order": True}, "aaaabbcc")])
def test_queues_take_turns_unless_a_strict_order_is_asked_for(server: FakeServer, options: dict[str, bool], expected: str) -> None:
    app, order = app_of(server, slots=1, **options), list[str]()
    for queue in "abc":
        app.task(queue)(lambda job: order.append(job.queue))
    jobs = [server.add(queue) for queue in "aaaabbcc"]
    with running(app):
        for job in jobs:
            server.wait_report(job)
    assert "".join(order) == expected


@pytest.mark.slow
def test_hundreds_of_queues_share_the_slots_and_none_starves(server: FakeServer) -> None:
    app, order, running_now, peak = app_of(server, slots=2), list[str](), set[str](), list[int]()

    async def work(job: Job) -> None:
        order.append(job.queue)
        running_now.add(job.job_id)
        peak.append(len(running_now))
        await asyncio.sleep(0.001)
        running_now.remove(job.job_id)

    for number in range(350):
        app.task(f"q{number}")(work)
    jobs = [server.add("q0") for _ in range(40)] + [server.add(f"q{number}") for number in (1, 2, 3, 4, 349)]
    with running(app):
        for job in jobs:
            server.wait_report(job)
        # An idle worker waits on all its queues at once.
        for number in (100, 201, 302, 347):
            assert server.wait_report(server.add(f"q{number}"))["outcome"] == "succeeded"
    assert max(len(body["queues"]) for body in server.bodies("/v1/claims")) <= 100
    assert max(peak) <= 2
    assert {"q1", "q2", "q3", "q4", "q349"} <= set(order[:20])


@pytest.mark.slow
def test_a_job_claimed_out_of_turn_is_released_if_no_slot_becomes_free(server: FakeServer) -> None:
    app, gate = app_of(server, slots=1), threading.Event()
    for number in range(101):
        app.task(f"q{number}")(lambda job: wait(gate))
    with running(app):
        server.wait(lambda: server.polls >= 2, "both long polls")
        first = server.add("q0")
        server.wait(lambda: first.status == "RUNNING", "the first claim")
        second = server.add("q1")
        server.wait(lambda: bool(server.released), "the release")
        gate.set()
        assert [server.wait_report(job)["outcome"] for job in (first, second)] == ["succeeded"] * 2
    assert first.attempt == second.attempt == 1


def test_a_strict_order_of_more_queues_than_one_claim_allows_is_rejected(server: FakeServer) -> None:
    app = app_of(server, strict_order=True)
    for number in range(101):
        app.task(f"q{number}")(worker_tasks.quick)
    with pytest.raises(ValueError, match="strict_order allows 100 queues"):
        asyncio.run(app.serve())


def test_a_claim_that_is_rejected_for_good_ends_the_worker(server: FakeServer) -> None:
    app = app_of(server)
    app.task("mail")(worker_tasks.quick)
    server.script("/v1/claims", Fault(400, code="invalid-request"))
    with pytest.raises(InvalidRequest):
        asyncio.run(asyncio.wait_for(app.serve(), 20))


@pytest.mark.slow
def test_work_resumes_after_a_400_from_a_proxy(server: FakeServer) -> None:
    app = app_of(server)
    app.task("mail")(worker_tasks.quick)
    server.script("/v1/claims", Fault(400, code="of-the-proxy"))
    with running(app):
        assert server.wait_report(server.add("mail"))["outcome"] == "succeeded"


def test_a_lasting_400_from_a_proxy_ends_the_worker_as_unavailable(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.worker.running.lanes.REJECTED_S_MAX", {400: 0})
    app = app_of(server)
    app.task("mail")(worker_tasks.quick)
    server.script("/v1/claims", Fault(400, code="of-the-proxy"))
    with pytest.raises(Unavailable):
        asyncio.run(asyncio.wait_for(app.serve(), 20))


def test_a_proxy_that_drops_tls_is_given_a_minute() -> None:
    claimer = Claimer(Lane("shared", ("mail",), 1), ["mail"], strict_order=False)
    error = InvalidRequest("this port requires TLS; use an https:// URL")
    error.requires_tls = True
    assert not is_invalid_claim(error, "https://proxy")
    assert [claimer.is_hopeless(error, now_s) for now_s in (0, 59, 60)] == [False, False, True]


def test_only_an_unbroken_series_of_rejections_is_hopeless() -> None:
    claimer = Claimer(Lane("shared", ("mail",), 1), ["mail"], strict_order=False)
    forbidden, unavailable = Forbidden("no"), Unavailable("later")
    series = [(forbidden, 0), (unavailable, 9), (unavailable, 1000), (forbidden, 1001), (forbidden, 1010), (forbidden, 1011)]
    assert [claimer.is_hopeless(error, now_s) for error, now_s in series] == [False] * 5 + [True]


@pytest.mark.parametrize(
    ("of_task", "of_job", "expected"), [(30, 600, 600), (600, 30, 30), (30, 3600, 3600), (30, None, 30), (7200, None, 7200)]
)
def test_a_timeout_given_for_the_job_wins_over_the_tasks(server: FakeServer, of_task: int, of_job: int, expected: int) -> None:
    app = app_of(server)
    app.task("mail", timeout_s=of_task)(lambda job: job.remaining_s)
    with running(app):
        assert expected - 25 < server.wait_report(server.add("mail", timeout_s=of_job))["result"] <= expected
