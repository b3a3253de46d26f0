"""A schedule that is given a call, as in `schedules.put(name, digest.new("sales"))`, has runs like the jobs of `delay`."""

import json
import os
from contextlib import closing
from datetime import UTC, date, timedelta

import pytest

from wheelsched.client import Client, Codec, JobOptions, NewJob, NewSchedule
from wheelsched.client.job_options import WORK
from wheelsched.core.errors import NotFound
from wheelsched.testing import SyncTestNode, open_test_node
from wheelsched.worker import App, current_job

pytestmark = pytest.mark.slow

SMALL = {"cluster": {"group_count": 1}}
DAY = date(2027, 3, 1)
# Like real encryption, this gives different bytes each time.
CODEC = Codec(lambda data: os.urandom(8) + data[::-1], lambda data: data[8:][::-1])
OPTIONS = {"timeout_s": 9000, "priority": "critical", "retry": {"max_attempts": 10}, "start_deadline_s": 600, "labels": {"team": "a"}}
COMPARED = ("queue", "payload", "labels", "priority", "timeout_s", "retry", "timing", "start_deadline_s")


def application(codec=None, **options):
    app = App(codec=codec)

    @app.function("reports", name="digest", other_queues=["urgent"], **options)
    async def digest(text: str, day: date = DAY) -> list:
        return [len(text), day.year]

    return app, digest


@pytest.mark.parametrize("explicit", [{}, {"priority": "default", "timeout_s": timedelta(minutes=1), "retry": {"for_s": 60}}])
@pytest.mark.parametrize("method", ["put", "create", "put_many"])
async def test_a_run_has_the_same_options_as_a_delayed_call(method, explicit):
    app, digest = application(**OPTIONS)
    urgent = digest.options(queue="urgent")
    async with open_test_node(settings=SMALL) as node:
        if method == "put_many":
            await node.client.schedules.put_many([NewSchedule("weekly", urgent.new("sales", day=DAY), every_s=60, **explicit)])
        else:
            await getattr(node.client.schedules, method)("weekly", urgent.new("sales", day=DAY), every_s=60, **explicit)
        with app.using(node.client):
            await urgent.options(**explicit).delay_async("sales", day=DAY)
        await node.advance(s=60)
        ended = await node.work_off(app)
        assert [end.result for end in ended] == [[5, 2027]] * 2
        first, second = [json.loads(await node.client.request("GET", f"/v1/jobs/{end.job.job_id}")) for end in ended]
        assert {name: first[name] for name in COMPARED} == {name: second[name] for name in COMPARED}


async def test_explicit_options_win_in_the_worker_even_if_they_equal_the_server_defaults():
    app = App()

    @app.function(timeout_s=5, retry={"max_attempts": 1})
    async def limits() -> list:
        return [current_job().max_attempts, current_job().remaining_s > 5]

    async with open_test_node(settings=SMALL) as node:
        await node.client.schedules.put("limits", limits.new(), every_s=60, timeout_s=3600, retry={"max_attempts": 6})
        await node.advance(s=60)
        assert [end.result for end in await node.work_off(app)] == [[6, True]]


async def test_explicit_labels_are_added_to_those_of_the_function_and_its_hooks():
    app, digest = application(**OPTIONS)
    app.on_enqueue(lambda job: job.replace(labels={**job.labels, "hooked": job.labels.get("hooked", "") + "once"}))
    async with open_test_node(settings=SMALL) as node:
        stored = await node.client.schedules.put("weekly", digest.new("sales"), labels={"team": "b", "customer": "7"})
        assert stored.labels == {"task": "digest", "hooked": "once", "team": "b", "customer": "7"}


@pytest.mark.blocking_allowed
@pytest.mark.parametrize("size", [5, 100_000])
@pytest.mark.parametrize(("app_codec", "client_codec"), [(None, None), (CODEC, None), (CODEC, CODEC)], ids=["plain", "app", "both"])
def test_a_call_that_is_put_again_keeps_its_times_and_outlives_unused_blobs(app_codec, client_codec, size):
    app, digest = application(app_codec)
    with SyncTestNode(settings=SMALL) as node, Client(codec=client_codec) as client:
        first = client.schedules.put("weekly", digest.new("x" * size), every_s=timedelta(days=7))
        assert (first.payload_ref is not None) == (size > 5)
        unused = client.put_blob(b"unused")
        node.advance(s=timedelta(days=2))
        (second,) = client.schedules.put_many([NewSchedule("weekly", digest.new("x" * size), every_s=timedelta(days=7))])
        assert second.next_runs == first.next_runs
        if app_codec is not None or first.payload_ref is None:  # A plain blob is uploaded again, as the reference says.
            assert second.version == first.version
        node.advance(s=timedelta(days=5))
        with pytest.raises(NotFound):
            client.get_blob(unused)
        assert [end.result for end in node.work_off(app)] == [[size, 2027]]

        client.schedules.put("weekly", digest.new("changed"), every_s=timedelta(days=7))
        assert ("changed" in str(Client().request("GET", "/v1/schedules/weekly"))) == (app_codec is None)
        client.schedules.run("weekly")
        assert [end.result for end in node.work_off(app)] == [[7, 2027]]


async def test_an_encoded_call_can_be_created_again_with_its_idempotency_key():
    _, digest = application(CODEC)
    async with open_test_node(settings=SMALL) as node:
        first, second = [await node.client.schedules.create("weekly", digest.new("sales"), idempotency_key="k") for _ in range(2)]
        assert first == second


async def test_in_eager_mode_the_schedule_is_stored_and_its_call_does_not_run():
    app, calls = App(eager=True), []

    @app.function
    def record(text: str) -> None:
        calls.append(text)

    async with open_test_node(settings=SMALL) as node:
        stored = await node.client.schedules.put("weekly", record.new("sales"), every_s=60)
        assert (stored.payload["args"], calls) == (["sales"], [])


def test_a_plain_new_job_gives_the_same_request_as_its_fields():
    call = NewJob("reports", [1], window_s=60, wait_for_children=False, **OPTIONS)
    assert NewSchedule("weekly", call, window_s=0).body() == NewSchedule("weekly", "reports", [1], window_s=0, **OPTIONS).body()


@pytest.mark.parametrize("name", sorted(JobOptions.__annotations__.keys() - set(WORK)))
def test_an_option_of_a_single_job_is_rejected_by_name(name):
    _, digest = application()
    with pytest.raises(ValueError, match=f"its call has {name}, "):
        NewSchedule("weekly", digest.options(**{name: 1}).new("sales"))
    with pytest.raises(TypeError, match=name):
        NewSchedule("weekly", digest.new("sales"), **{name: 1})


def test_a_second_payload_or_a_function_without_new_is_rejected():
    _, digest = application()
    for second in ({"payload": ["sales"]}, {"payload_ref": "blob_1"}):
        with pytest.raises(ValueError, match="pass the arguments to new"):
            NewSchedule("weekly", digest.new("sales"), **second)
    with pytest.raises(TypeError, match="pass the result of its new"):
        NewSchedule("weekly", digest).body()


async def test_a_job_or_a_coroutine_in_place_of_a_call_is_rejected():
    app, digest = application()
    async with open_test_node(settings=SMALL) as node:
        with app.using(node.client), closing(digest("sales")) as coroutine:
            for wrong in (await digest.delay_async("sales"), coroutine):
                with pytest.raises(TypeError, match=f"not a {type(wrong).__name__}; .*new"):
                    await node.client.schedules.put("weekly", wrong, every_s=60)
        with pytest.raises(TypeError, match="each schedule must be a NewSchedule"):
            await node.client.schedules.put_many([digest.new("sales")])


def test_a_time_zone_object_is_rejected_with_a_remedy():
    with pytest.raises(TypeError, match=r"time_zone must be a string, not timezone; .*Europe/Berlin"):
        NewSchedule("weekly", "reports", cron="0 8 * * MON", time_zone=UTC).body()
