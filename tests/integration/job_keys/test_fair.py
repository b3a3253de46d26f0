"""`fair_keys`, for workers and callbacks, on one node and three."""

import asyncio
from collections import Counter

import pytest

from tests.harness.callers import Callers
from tests.harness.calling import FAILS, OK, open_calling
from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.node import make_settings, open_test_node
from tests.integration.job_keys.test_concurrency import check
from wheelsched.core.ids import group_of, key_digest
from wheelsched.model.rows import TIMER_BYTES
from wheelsched.scheduler.ready import fair_keys

pytestmark = pytest.mark.slow

FAIR = {"fair_keys": True}


def jobs_of(key, count, **fields):
    return [{"queue": "q", "payload": number} | ({"job_key": key} if key else {}) | fields for number in range(count)]


def group_of_key(key):
    return group_of(key_digest("default", "q", key), GROUP_COUNT)


@pytest.mark.parametrize(("large", "small"), [("large", "small"), ("", "small"), ("large", "")])
@pytest.mark.parametrize("how", ["created due", "fired", "set later", "restarted"])
async def test_a_backlog_stays_on_disk_and_in_order_while_another_key_gets_the_next_turn(how, large, small, monkeypatch):
    monkeypatch.setattr(fair_keys, "LINES_TOTAL", 20)
    async with open_test_node(settings=make_settings(ready_queue_max=50)) as node:
        await Callers(node).ok("PUT", "/v1/queues/q", {} if how == "set later" else FAIR, token=None)
        delay_s = 10 if how == "fired" else 0
        for jobs in (jobs_of(large, 200, delay_s=delay_s), jobs_of(small, 1, payload=-1, delay_s=delay_s)):
            await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
        if how == "restarted":
            await node.crash_and_restart()
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR, token=None)
        await node.advance(s=10)
        assert node.node.dispatcher.queues.get("default", "q").ready_count <= 52
        assert (await Callers(node).ok("GET", "/v1/demand?queue=q", token=None))["due"] == 201
        assert {job.payload for job in await node.claim("q", jobs_max=2)} == {b"0", b"-1"}
        await check(node)
        rest = []
        while claimed := await node.claim("q", jobs_max=15):
            rest.append([int(job.payload) for job in claimed])
            await node.advance(s=0)
        assert [number for batch in rest for number in batch] == list(range(1, 200))
        assert len(rest) == 14 or not large, "a key that is alone fills every claim"


async def test_a_refill_passes_over_known_keys_in_long_strides(monkeypatch):
    monkeypatch.setattr(fair_keys, "LINES_TOTAL", 20)
    known = [f"key-{number % 60}" for number in range(1_200)] + ["large"] * 1_800
    async with open_test_node(settings=make_settings(ready_queue_max=50)) as node:
        keys = [*known, ""]
        for start in range(0, len(keys), 600):
            jobs = [job for key in keys[start : start + 600] for job in jobs_of(key, 1)]
            await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
            await node.advance(ms=1)
        refill, added_counts = node.node.dispatcher.loader.refill, []

        def count_added_keys(queue, *arguments, **options):
            before = queue.key_count(0)
            batch = refill(queue, *arguments, **options)
            added_counts.append(queue.key_count(0) - before)
            return batch

        monkeypatch.setattr(node.node.dispatcher.loader, "refill", count_added_keys)
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR, token=None)
        await node.advance(s=1)
        assert len(added_counts) <= len(known) / 150 and max(added_counts) <= 128, added_counts
        assert {job.job_key or "" for _ in range(7) for job in await node.client.claim("q", jobs_max=100)} == set(keys)


async def test_a_refill_examines_few_keys_even_if_it_knows_them_all(monkeypatch):
    async with open_test_node(settings=make_settings(ready_queue_max=50)) as node:
        for _ in range(2):
            jobs = [job for number in range(600) for job in jobs_of(f"key-{number}", 1)]
            await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
            await node.advance(ms=1)
        loader, examined = node.node.dispatcher.loader, []
        refill, parks = loader.refill, loader._parks
        monkeypatch.setattr(loader, "refill", lambda *arguments, **options: examined.append(set()) or refill(*arguments, **options))
        monkeypatch.setattr(loader, "_parks", lambda queue, state: examined[-1].add(state.job_key) or parks(queue, state))
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR, token=None)
        await node.advance(s=1)
        assert len(set().union(*examined)) == 600 and max(map(len, examined)) <= 144


@pytest.mark.parametrize("settings", [{}, FAIR, {"ordered_keys": True}], ids=["both", "ordered", "fair"])
async def test_turning_a_setting_off_moves_many_keys_in_slices_and_loses_no_job(settings, monkeypatch):
    monkeypatch.setattr(fair_keys, "DRAINED_AT_ONCE", 4)
    async with open_test_node() as node:
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR | {"ordered_keys": True}, token=None)
        jobs = [job for key in ("", *"abcdefghij") for job in jobs_of(key, 2)]
        await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
        await node.advance(s=1)
        ((_, _, before),) = node.node.dispatcher.queues.get("default", "q").ready_queues()
        drain, moved_at_once = before.drain, []
        before.drain = lambda: moved_at_once.append(drain()) or moved_at_once[-1]
        await Callers(node).ok("PUT", "/v1/queues/q", settings, token=None)
        await node.advance(s=1)
        assert len(moved_at_once[0][0]) <= 4 * TIMER_BYTES
        started = []
        while claimed := await node.client.claim("q", jobs_max=5):
            for job in claimed:
                started.append((job.job_key or "", job.payload))
                await Callers(node).ok("POST", f"/v1/attempts/{job.lease_token}:complete", {"outcome": "succeeded"}, token=None)
        assert sorted(started, key=lambda start: start[0]) == [(job.get("job_key", ""), job["payload"]) for job in jobs]
        await check(node)


async def test_new_keys_do_not_starve_the_keys_that_found_no_room(monkeypatch):
    monkeypatch.setattr(fair_keys, "KEYS_MAX", 4)
    monkeypatch.setattr(fair_keys, "LINES_TOTAL", 1)
    async with open_test_node() as node:
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR, token=None)
        started = []
        for number in range(16):
            await Callers(node).ok("POST", "/v1/jobs", jobs_of(f"key-{number}", 1)[0], token=None)
            await node.advance(s=1)
            started += [job.state.job_key for job in await node.claim("q", jobs_max=1)] if number >= 6 else []
        assert started == [f"key-{number}" for number in range(10)]


@pytest.mark.parametrize("key", ["small", ""])
async def test_jobs_that_have_missed_their_deadline_use_no_turns(key):
    async with open_test_node() as node:
        await Callers(node).ok("PUT", "/v1/queues/q", FAIR, token=None)
        jobs = jobs_of("large", 20) + jobs_of(key, 20, start_deadline_s=1) + jobs_of(key, 1, payload=-1)
        await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
        await node.advance(s=5)
        assert b"-1" in [job.payload for _ in range(2) for job in await node.claim("q", jobs_max=1)]


SETTINGS = {"plain": {}, "ordered": {"ordered_keys": True}, "rate": {"rate_per_s": 100}, "concurrency": {"max_concurrency": 3}}


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("node_count", "settings"),
    [(1, "plain"), (1, "rate"), pytest.param(3, "plain", marks=pytest.mark.soak), (3, "ordered"), (3, "concurrency")],
)
async def test_a_hundred_keys_each_get_about_an_equal_share_while_they_have_work(node_count, settings):
    backlogs = {f"key-{number}": 3 + 120 // (number + 1) for number in range(100)}
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format()
        node = next(iter(cluster.nodes))
        await cluster.call(node, "PUT", "/v1/queues/q", FAIR | SETTINGS[settings])
        for key, count in backlogs.items():
            await cluster.call(node, "POST", "/v1/jobs:batch", {"jobs": jobs_of(key, count)})
        left, equal_share = Counter(backlogs), Counter()

        async def work():
            while len(+left) > 3:
                for job in (await cluster.call(node, "POST", "/v1/queues/q:claim", {"wait_s": 1}))["jobs"]:
                    equal_share.update(dict.fromkeys(+left, 1 / len(+left)))
                    left[job["job_key"]] -= 1
                    await asyncio.sleep(0.03)
                    await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})

        await asyncio.gather(*(work() for _ in range(4)))
        shares = sorted((backlogs[key] - left[key]) / equal_share[key] for key in backlogs)
        if settings == "concurrency":  # the nodes divide such a limit equally, however many keys each has
            assert shares[0] >= 1 / node_count
        else:
            assert 0.5 <= shares[0] <= shares[-1] <= 2


@pytest.mark.virtual_time
@pytest.mark.parametrize("settings", SETTINGS)
async def test_a_new_key_on_any_node_starts_within_a_second(settings):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        node, started = cluster.leader_of(group_of_key("large")), {}
        await cluster.call(node, "PUT", "/v1/queues/q", FAIR | SETTINGS[settings])
        await cluster.call(node, "POST", "/v1/jobs:batch", {"jobs": jobs_of("large", 500)})

        async def work():
            while True:
                for job in (await cluster.call(node, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]:
                    started[job["job_key"]] = True
                    await asyncio.sleep(0.05)
                    await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})

        async with asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(work()) for _ in range(3)]
            for key in "abcd":
                await asyncio.sleep(0.3)
                await cluster.call(node, "POST", "/v1/jobs", jobs_of(key, 1)[0])
                await asyncio.sleep(1)
                assert key in started
            for worker in workers:
                worker.cancel()


@pytest.mark.virtual_time
@pytest.mark.parametrize("settings", ["plain", "ordered"])
async def test_a_new_leader_finds_a_key_before_it_has_loaded_the_backlog_in_front(settings):
    small = next(key for key in map(str, range(999)) if group_of_key(key) == group_of_key("large"))
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        leader = cluster.leader_of(group_of_key("large"))
        node = cluster.others(leader)[0]
        await cluster.call(node, "PUT", "/v1/queues/q", FAIR | SETTINGS[settings])
        await cluster.call(node, "POST", "/v1/jobs:batch", {"jobs": jobs_of("large", 20) + jobs_of(small, 2)})
        locks = [cluster.face(other).dispatcher.loader._lock for other in cluster.others(leader)]
        for lock in locks:
            await lock.acquire()
        cluster.isolate(leader)
        await asyncio.sleep(10)
        for number in range(2):
            jobs = (await cluster.call(node, "POST", "/v1/queues/q:claim", {"max": 2, "wait_s": 1}))["jobs"]
            assert {(job["job_key"], job["payload"]) for job in jobs} == {("large", number), (small, number)}
            for job in jobs:
                await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
        for lock in locks:
            lock.release()
        await asyncio.sleep(1)
        assert (await cluster.call(node, "GET", "/v1/queues/q"))["depth"]["QUEUED"]["default"] == 18


@pytest.mark.virtual_time
@pytest.mark.parametrize("large", ["large", ""])
@pytest.mark.parametrize("how", ["plain", "ordered", "concurrency", "set later"])
async def test_callbacks_take_turns_even_while_they_wait_for_the_same_receiver(how, large):
    target = {"type": "http", "url": "https://a.example.com/"}
    async with open_calling(lambda *_: OK._replace(after_s=0.5)) as calling:
        open_api(calling.node)
        settings = FAIR | SETTINGS.get(how, {})
        await call(calling.node, "PUT", "/v1/queues/q", {} if how == "set later" else settings)
        await call(calling.node, "POST", "/v1/jobs:batch", {"jobs": jobs_of(large, 300, target=target)})
        await asyncio.sleep(0.1)
        small = await call(calling.node, "POST", "/v1/jobs", jobs_of("small", 1, target=target)[0])
        await call(calling.node, "PUT", "/v1/queues/q", settings)
        await asyncio.sleep(1.2)
        assert (await call(calling.node, "GET", f"/v1/jobs/{small['job_id']}"))["status"] == "SUCCEEDED"
        assert len(calling.calls) < 100
        while len(calling.calls) < 301 and calling.now_s < 200:  # noqa: ASYNC110
            await asyncio.sleep(1)
        assert len({made.job_id for made in calling.calls}) == len(calling.calls) == 301


@pytest.mark.virtual_time
async def test_keys_whose_callbacks_fail_do_not_delay_a_new_key_of_the_same_receiver():
    target, failing = {"type": "http", "url": "https://a.example.com/"}, set()
    async with open_calling(lambda _host, job_id, at_s: FAILS if at_s < 1 or job_id.hex() in failing else OK) as calling:
        open_api(calling.node)
        await call(calling.node, "PUT", "/v1/queues/q", FAIR)
        jobs = [job for number in range(50) for job in jobs_of(f"key-{number}", 2, target=target)]
        failing.update(
            each["job"]["job_id"][4:] for each in (await call(calling.node, "POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]
        )
        await asyncio.sleep(10)
        healthy = await call(calling.node, "POST", "/v1/jobs", jobs_of("healthy", 1, target=target)[0])
        await asyncio.sleep(2)
        assert (await call(calling.node, "GET", f"/v1/jobs/{healthy['job_id']}"))["status"] == "SUCCEEDED"
