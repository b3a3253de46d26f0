"""One deadline limits an enqueue, whatever the node does."""

import asyncio
import socket
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.fake_server import FakeServer, Fault
from wheelsched.client import AsyncClient, Backoff, Client, Job, NewJob, creating, enqueue_deadline, transport
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.enqueue_deadline import OutageState
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable
from wheelsched.worker import App

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

SOON = Backoff(initial_s=0.001, cap_s=0.002)
DOWN = Fault(503, code="unavailable")
WAYS = {
    "create": lambda client: client.jobs.create("mail"),
    "create_many": lambda client: client.jobs.create_many([NewJob("mail")], return_errors=True)[0],
    "a large payload": lambda client: client.jobs.create("mail", "x" * 100_000),
    "closing a parent": lambda client: client.jobs.close("job_1"),
}


@pytest.fixture
def server():
    with FakeServer() as server:
        yield server


@pytest.fixture
def clock(monkeypatch):
    """Give the blocking client a clock that only its pauses advance."""
    clock = SimpleNamespace(now_s=0.0)

    async def pause(_self, wait_s):
        clock.now_s += wait_s

    monkeypatch.setattr(BlockingTransport, "pause", pause)
    monkeypatch.setattr(enqueue_deadline, "time", SimpleNamespace(monotonic=lambda: 1e9 + clock.now_s))
    return clock


@pytest.fixture
def refusing_url():
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


@pytest.fixture
def frozen_url():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("way", WAYS)
def test_a_node_that_stays_down_is_tried_until_the_deadline_with_one_warning(refusing_url, clock, caplog, way):
    with Client(refusing_url) as client, pytest.raises(Unavailable, match="cannot connect"):
        raise WAYS[way](client)
    assert clock.now_s == pytest.approx(29, abs=0.01)
    assert caplog.text.count("enqueueing waits up to 30 s for a node: cannot connect") == 1


@pytest.mark.linux
def test_a_workers_own_node_gets_time_to_start_before_the_warning(tmp_path, clock, monkeypatch):
    warned_at_s = []
    monkeypatch.setattr(enqueue_deadline.log, "warning", lambda *_: warned_at_s.append(clock.now_s))
    with Client(data_dir=tmp_path / "jobs") as client, pytest.raises(Unavailable, match="does not exist"):
        client.jobs.create("mail")
    assert len(warned_at_s) == 1 and warned_at_s[0] >= 15


def test_a_frozen_clock_does_not_make_the_wait_endless(refusing_url, clock, monkeypatch):
    monkeypatch.setattr(enqueue_deadline, "time", SimpleNamespace(monotonic=lambda: 1e9))
    with Client(refusing_url) as client, pytest.raises(Unavailable):
        client.jobs.create("mail")
    assert clock.now_s == pytest.approx(29, abs=0.01)


@pytest.mark.parametrize("fault", [DOWN, Fault(502, then=True), Fault(then=True)], ids=["503", "a proxy's 502", "a lost response"])
@pytest.mark.parametrize("count", [1, 3])
async def test_an_outage_that_outlasts_the_retries_of_other_requests_stores_each_job_once(server, fault, count):
    server.script("/v1/jobs:batch", fault)
    server.script("/v1/jobs", *[fault] * 30)
    async with AsyncClient(server.url, backoff=SOON) as client:
        jobs = await asyncio.gather(*(client.jobs.create("mail") for _ in range(count)))
    assert sorted(job.job_id for job in jobs) == sorted(server.jobs) and len(server.jobs) == count


def test_the_items_of_a_list_are_retried_through_an_outage_but_not_through_a_quota(server):
    server.script("item slow", *[DOWN] * 20)
    server.script("item full", *[Fault(429, code="quota-exceeded")] * 20)
    with Client(server.url, backoff=SOON) as client:
        results = client.jobs.create_many([NewJob("slow"), NewJob("full")], return_errors=True)
    assert [type(result) for result in results] == [Job, QuotaExceeded]


def test_a_long_list_waits_for_an_outage_only_once(server, clock, monkeypatch):
    monkeypatch.setattr(creating, "chunks", lambda bodies, overhead: [[body] for body in bodies])
    server.script("item slow", *[DOWN] * 1_000)
    with Client(server.url) as client:
        results = client.jobs.create_many([NewJob("slow")] * 3 + [NewJob("mail")], return_errors=True)
    assert [type(result) for result in results] == [Unavailable] * 3 + [Job]
    assert 28.9 < clock.now_s < 29 + 2 * 1.5


@pytest.mark.parametrize(
    ("options", "fault", "count"), [({"retries": 1}, DOWN, 2), ({}, Fault(429, code="quota-exceeded"), 1 + transport.RETRIES_DEFAULT)]
)
def test_given_retries_and_a_quota_still_limit_the_tries(server, caplog, options, fault, count):
    server.always("/v1/jobs", fault)
    with Client(server.url, backoff=SOON, **options) as client, pytest.raises((Unavailable, QuotaExceeded)):
        client.jobs.create("mail")
    assert (len(server.requests), caplog.text) == (count, "")


@pytest.mark.parametrize("way", ["blocking", "list", "async", "concurrent", "app", "app using a client"])
async def test_a_hung_node_is_given_up_at_the_deadline(frozen_url, way):
    options = {"timeout_s": 3600, "enqueue_timeout_s": 0.2}
    app = App(frozen_url, enqueue_timeout_s=timedelta(seconds=0.2))
    task = app.task("mail")(lambda job: None)
    async with AsyncClient(frozen_url, **options) as client, AsyncClient(frozen_url) as patient:
        with Client(frozen_url, **options) as blocking, pytest.raises((OutcomeUnknown, Unavailable), match=r"timed out after 0\.\d+ s"):
            match way:
                case "blocking" | "list":
                    raise WAYS["create" if way == "blocking" else "create_many"](blocking)
                case "async":
                    await client.jobs.create("mail")
                case "concurrent":
                    raise (await asyncio.gather(client.jobs.create("a"), client.jobs.create("b"), return_exceptions=True))[1]
                case "app":
                    await task.create()
                case _:
                    with app.using(patient):
                        await task.create()


def test_a_job_that_needs_a_newer_format_is_not_waited_for():
    deadline, error = OutageState().new_deadline(30), Unavailable("this needs format 8")
    assert deadline.outlasts(error)
    error.required_format = 8
    assert not deadline.outlasts(error)


def test_the_wait_for_a_connection_does_not_count_while_other_jobs_are_stored(clock):
    state, error = OutageState(), transport.PoolExhausted("no connection")
    waiting = state.new_deadline(30)
    clock.now_s = 40
    waiting.on_crowded()
    assert waiting.take_pause(error, 1) is None
    state.new_deadline(30).on_stored()
    waiting.on_crowded()
    assert waiting.take_pause(error, 1) == 1


@pytest.mark.parametrize("make", [Client, AsyncClient, App])
@pytest.mark.parametrize("value", [0, -1, 601, float("nan"), "30"])
def test_an_invalid_timeout_is_rejected(make, value):
    with pytest.raises(ValueError, match="enqueue_timeout_s must be above 0 and at most 600"):
        make(enqueue_timeout_s=value)


@pytest.mark.parametrize(("name", "remedy"), [("retries", "max_attempts"), ("timeout_s", "enqueue_timeout_s"), ("tenent", "'tenant'")])
async def test_an_app_rejects_the_options_that_it_does_not_have(name, remedy):
    for call in (App, App().run):
        with pytest.raises(TypeError, match=f"has no option '{name}'; .*{remedy}"):
            call(**{name: 1})
    with pytest.raises(TypeError, match="has no option"):
        await App().serve(**{name: 1})
