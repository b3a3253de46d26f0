"""What a rewind does to jobs, settings and the event feed."""

import asyncio
from contextlib import suppress

import pytest

from tests.harness.wrong_clocks import DAY_MS, HOUR_MS, MINUTE_MS, YEAR_MS, open_site
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.services.events import maintenance

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]
AHEAD = pytest.mark.parametrize("error_ms", [DAY_MS, YEAR_MS], ids=["day", "year"])


def about(seconds):
    return pytest.approx(seconds, abs=15)


@AHEAD
async def test_a_delay_moves_back_and_a_given_time_stays(error_ms):
    async with open_site() as site:
        soon, later = (format_instant(site.now_ms + ms) for ms in (HOUR_MS, 2 * DAY_MS))
        seconds = {await site.create(delay_s=3_600): 3_600}
        moved = await site.create(delay_s=366 * 86_400 - 60)
        await site.set_clocks(error_ms)
        await site.call("PATCH", f"/v1/jobs/{moved}", {"delay_s": 500})
        seconds |= {moved: 500, await site.create(delay_s=300): 300, await site.create(delay_s=3 * 86_400): 3 * 86_400}
        seconds |= {await site.create(run_at=soon): 3_600, await site.create(run_at=later): 2 * 86_400}
        await site.create(job_key="k", delay_s=700)
        seconds[await site.create(job_key="k", on_conflict="replace_payload")] = 700
        at_once, run_now = await site.create(), await site.create(delay_s=9_000)
        await site.call("POST", f"/v1/jobs/{run_now}:run")
        site.step_clocks(0)
        # The rewind comes before the first claim that follows the correction.
        assert {job["job_id"] for job in await site.drain()} == {at_once, run_now}
        await site.wait_rewound()
        for job_id, expected in seconds.items():
            job = await site.job(job_id)
            assert (job["status"], site.seconds_until(job["fire_at"])) == ("SCHEDULED", about(expected))
            assert -15 < site.seconds_until(job["created_at"]) <= site.seconds_until(job["updated_at"]) <= 0
        await site.restart(down_ms=3 * DAY_MS + HOUR_MS)
        assert {job["job_id"] for job in await site.drain()} == set(seconds)


async def test_a_delay_and_a_timestamp_in_a_quiet_group_count_from_the_request():
    async with open_site() as site:
        await site.set_clocks(DAY_MS)
        created_ms, job_id = site.now_ms, await site.create(delay_s=3_600)
        await asyncio.sleep(120)
        await site.correct_clocks()
        job = await site.job(job_id)
        assert 0 <= parse_instant(job["created_at"]) - created_ms < 1_000
        assert 0 <= parse_instant(job["fire_at"]) - created_ms - HOUR_MS < 1_000


@pytest.mark.parametrize(("before_s", "step_ms"), [(720, 11 * MINUTE_MS), (90, 30_000), (1, YEAR_MS), (1, -HOUR_MS)])
async def test_delays_keep_their_ends_if_the_wrong_clock_steps_again(before_s, step_ms):
    async with open_site() as site:
        await site.set_clocks(DAY_MS)
        await asyncio.sleep(before_s)
        created = []
        for error_ms in (DAY_MS, DAY_MS + step_ms):
            await site.set_clocks(error_ms)
            created.append((site.now_ms, await site.create(delay_s=3_600, job_key="k")))  # the key puts both in one group
        await site.correct_clocks()
        for created_ms, job_id in created:
            assert 0 <= parse_instant((await site.job(job_id))["run_at"]) - created_ms - HOUR_MS < 1_000


async def test_a_downtime_under_the_wrong_clock_makes_a_delay_late_by_no_more_than_its_length():
    async with open_site() as site:
        await site.set_clocks(DAY_MS)
        created_ms, job_id = site.now_ms, await site.create(delay_s=3_600)
        await site.restart(down_ms=2 * MINUTE_MS, error_ms=DAY_MS + 3 * MINUTE_MS)
        await site.restart(down_ms=MINUTE_MS)
        await site.wait_rewound()
        assert 0 <= parse_instant((await site.job(job_id))["fire_at"]) - created_ms - HOUR_MS < 3 * MINUTE_MS + 15_000


async def test_a_job_that_is_created_between_the_correction_and_the_rewind_is_not_dated_earlier():
    async with open_site() as site:
        await site.set_clocks(DAY_MS)
        await site.create(job_key="k")
        await site.drain()
        await asyncio.sleep(30)
        rewinds = site.cluster.face(1).rewinds
        rewinds._is_clock_confirmed = lambda: False
        site.step_clocks(0)
        created_ms, job_id = site.now_ms, await site.create(job_key="k", start_deadline_s=20)
        rewinds._is_clock_confirmed = lambda: True
        await site.wait_rewound()
        assert parse_instant((await site.job(job_id))["created_at"]) >= created_ms
        assert [job["job_id"] for job in await site.claim()] == [job_id]


async def test_started_jobs_keep_their_leases_and_keys_and_get_true_times():
    async with open_site() as site:
        await site.set_clocks(YEAR_MS)
        for _ in range(4):
            await site.create()
        running, failed, snoozed, done = await site.claim()
        await site.complete(failed, "retryable_failure", retry_after_s=100)
        await site.call("POST", f"/v1/attempts/{snoozed['lease_token']}:release", {"delay_s": 200})
        await site.complete(done)
        await site.correct_clocks()
        await site.restart()
        await site.call("POST", f"/v1/attempts/{running['lease_token']}:heartbeat", {})
        await site.complete(running)
        for job, expected in ((failed, 100), (snoozed, 200)):
            assert site.seconds_until((await site.job(job["job_id"]))["next_attempt_at"]) == about(expected)
            (attempt,) = (await site.call("GET", f"/v1/jobs/{job['job_id']}/attempts"))["attempts"]
            assert site.seconds_until(attempt["ended_at"]) == about(0)
        assert site.seconds_until((await site.job(done["job_id"]))["finished_at"]) == about(0)
        assert await site.claim() == []
        await site.restart(down_ms=300_000)
        again = await site.drain()
        assert {job["idempotency_key"] for job in again} == {failed["idempotency_key"], snoozed["idempotency_key"]}


async def test_work_that_missed_a_deadline_only_by_the_wrong_clock_comes_back():
    async with open_site() as site:
        late = await site.create("late", start_deadline_s=1)
        reminder = await site.create(delay_s=7_200, start_deadline_s=600)
        open_parent = await site.create("parents", wait_for_children=True)
        parent = await site.create("parents", wait_for_children=True)
        child = await site.create("children", parent=parent, start_deadline_s=600)
        await site.call("POST", f"/v1/jobs/{parent}:close")
        tasks = {"a": {"queue": "tasks", "start_deadline_s": 600}, "b": {"queue": "tasks", "after": ["a"]}}
        flow = await site.create("tasks", tasks=tasks)
        await site.set_clocks(DAY_MS)

        async def statuses():
            return [(await site.job(job_id))["status"] for job_id in (late, reminder, open_parent, parent, child, flow)]

        assert await statuses() == ["SKIPPED", "SKIPPED", "DEAD", "DEAD", "SKIPPED", "DEAD"]
        await site.correct_clocks()
        assert await statuses() == ["SKIPPED", "SCHEDULED", "SCHEDULED", "SCHEDULED", "QUEUED", "RUNNING"]
        assert site.seconds_until((await site.job(reminder))["fire_at"]) == about(7_200)
        await site.call("POST", f"/v1/jobs/{open_parent}:close")
        assert [len(await site.drain(queue)) for queue in ("children", "parents", "tasks")] == [1, 2, 2]
        assert (await site.job(flow))["status"] == "SUCCEEDED"


async def test_pauses_rates_tenants_and_the_audit_log_get_true_times():
    async with open_site() as site:
        await site.call("PUT", "/v1/queues/rated", {"rate_per_key_per_s": 0.2})
        await site.set_clocks(YEAR_MS)
        await site.call("POST", "/v1/queues/q:pause", {"for_s": 10})
        await site.call("PUT", "/v1/tenants/acme", {})
        for queue in ("q", "rated", "rated"):
            await site.create(queue, job_key="k")
        assert len(await site.drain("rated")) == 1
        await site.correct_clocks()
        assert await site.claim() == []
        assert await site.claim("rated", wait_s=10) and await site.claim(wait_s=15)
        entries = (await site.call("GET", "/v1/audit"))["entries"]
        assert len(entries) >= 2 and all(-30 < site.seconds_until(entry["at"]) <= 0 for entry in entries)
        assert site.cluster.face(1).access.settings_of("acme").created_at_ms <= site.now_ms


async def test_lateness_that_was_measured_under_the_wrong_clock_is_forgotten():
    async with open_site() as site:
        await site.create()
        await site.set_clocks(YEAR_MS)
        await site.create()
        assert len(await site.drain()) == 2
        await site.correct_clocks()
        await site.create()
        await site.drain()
        assert (await site.call("GET", "/v1/queues/q"))["lateness"]["p99_s"] < 15
        assert (await site.call("GET", "/v1/overview"))["lateness"]["precise"]["p99_s"] < 15


async def test_the_feed_keeps_its_cursors_and_finds_and_expires_events_by_the_true_time(monkeypatch):
    monkeypatch.setattr(maintenance, "_CHECK_EVERY_MS", 500)
    monkeypatch.setattr(maintenance, "_TRIM_EVERY_MS", 500)

    async def read(query):
        page = await site.call("GET", f"/v1/events?limit=1000&{query}")
        return [event["data"]["job_id"] for event in page["events"]], page["next_cursor"]

    async def create_some():
        return {await site.create(delay_s=60) for _ in range(8)}

    async with open_site(feed={"keep_s": 3_600}) as site:
        _, first = await read("from=now")
        before = await create_some()
        await site.set_clocks(YEAR_MS)
        wrong = await create_some()
        _, second = await read(f"cursor={first}")
        await site.correct_clocks()
        since = format_instant(site.now_ms)
        after = await create_some()
        assert sorted((await read(f"cursor={first}"))[0]) == sorted(before | wrong | after)
        assert set((await read(f"cursor={second}"))[0]) == set((await read(f"from={since}"))[0]) == after
        events = (await site.call("GET", f"/v1/events?from={since}"))["events"]
        assert all(0 <= parse_instant(event["time"]) - parse_instant(since) < 5_000 for event in events)
        for _ in range(8):  # steps that are small enough to be trusted at once
            site.skipped_ms += 500_000
            site.step_clocks(0)
            await asyncio.sleep(1.2)
        await asyncio.sleep(1)
        assert (await read(f"from={format_instant(0)}"))[0] == []


async def test_a_jobs_own_retention_counts_from_its_corrected_end():
    async with open_site() as site:
        await site.set_clocks(YEAR_MS)
        job_id = await site.create(retention_s=600)
        await site.call("DELETE", f"/v1/jobs/{job_id}")
        await site.correct_clocks()
        await asyncio.sleep(500)
        assert (await site.job(job_id))["status"] == "CANCELLED"
        await asyncio.sleep(200)
        assert (await site.call("GET", "/v1/jobs"))["jobs"] == []


async def rewind_through(site, node_id):
    """Correct the clocks, and have this node begin the rewind of every group, as if it had led them all."""
    others = [node.face_now for node in site.cluster.up() if node.node_id != node_id]
    for face in others:
        face.rewinds._begin_explained = lambda *_, **__: None
    await site.set_clocks(0)

    def transfer_until_begun():
        site.cluster.face(node_id).rewinds.before_entries(site.now_ms)  # as a request would, which leaves no time to ask the others
        for face, group in [(other, group) for other in others for group in other.rewinds._led_ahead(MINUTE_MS)]:
            with suppress(InvalidRequest):  # a transfer is already in progress
                face.replicas.transfer(group, node_id)
        return all(state.time_ms <= site.now_ms + 1_000 for state in site.states())

    await site.wait(transfer_until_begun)
    await site.wait_rewound()


async def test_a_delay_does_not_end_early_if_the_wrong_clocks_differed():
    async with open_site(3) as site:
        site.step_clocks(DAY_MS)
        site.cluster.nodes[2].machine_clock.stepped_ms += 200
        await asyncio.sleep(3)
        created = [(site.now_ms, await site.create(delay_s=3_600, job_key=str(key))) for key in range(8)]
        await rewind_through(site, 2)
        for created_ms, job_id in created:
            assert 0 <= parse_instant((await site.job(job_id))["fire_at"]) - created_ms - HOUR_MS < 1_000


@pytest.mark.parametrize("error_at_start_ms", [DAY_MS - 20_000, 0], ids=["still wrong", "corrected"])
async def test_a_delay_does_not_end_early_if_the_leader_has_missed_a_step_back(error_at_start_ms):
    async with open_site(3) as site:
        await site.set_clocks(DAY_MS)
        await asyncio.sleep(20)
        await site.cluster.nodes[3].stop()
        await site.set_clocks(DAY_MS - 20_000)
        created_ms, job_id = site.now_ms, await site.create(delay_s=3_600)
        await asyncio.sleep(2)
        site.cluster.nodes[3].machine_clock.stepped_ms = error_at_start_ms
        await site.cluster.nodes[3].start()
        await asyncio.sleep(2)
        await rewind_through(site, 3)
        assert 0 <= parse_instant((await site.job(job_id))["fire_at"]) - created_ms - HOUR_MS < 15_000


async def test_a_delay_keeps_its_end_if_the_clocks_are_corrected_while_the_whole_cluster_is_down():
    async with open_site(3) as site:
        await site.set_clocks(DAY_MS)
        created_ms, job_id = site.now_ms, await site.create(delay_s=3_600)
        await asyncio.sleep(60)
        await site.restart()
        await site.wait_rewound()
        assert 0 <= parse_instant((await site.job(job_id))["fire_at"]) - created_ms - HOUR_MS < 15_000


@AHEAD
async def test_the_overlap_of_a_rotation_counts_from_its_true_time(error_ms):
    async with open_site() as site:
        later = format_instant(site.now_ms + 2 * YEAR_MS)
        old, _ = [await site.call("POST", "/v1/tokens", {"name": name, "scopes": ["read"], "expires_at": later}) for name in ("a", "b")]
        await site.set_clocks(error_ms)
        await site.call("POST", f"/v1/tokens/{old['token_id']}:rotate", {"overlap_s": 3_600, "expires_at": later})
        await site.call("POST", "/v1/signing-secrets:rotate", {"overlap_s": 3_600})
        await site.correct_clocks()
        ends = {token["token_id"]: token["expires_at"] for token in (await site.call("GET", "/v1/tokens"))["tokens"]}
        assert site.seconds_until(ends.pop(old["token_id"])) == about(3_600) and list(ends.values()) == [later, later]
        new_secret, old_secret = (await site.call("GET", "/v1/signing-secrets?host=example.org"))["secrets"]
        assert site.seconds_until(old_secret["expires_at"]) == about(3_600) and new_secret["expires_at"] is None


@AHEAD
async def test_a_wait_that_began_under_the_wrong_clock_keeps_its_length(error_ms):
    async def wait(claimed):
        return (await site.call("POST", f"/v1/attempts/{claimed['lease_token']}:wait", {"name": "nap", "timeout_s": 600}))["ended"]

    async def claim():
        (claimed,) = (await site.call("POST", "/v1/queues/naps:claim", {"wait_s": 5}))["jobs"]
        return claimed

    async with open_site() as site:
        await site.set_clocks(error_ms)
        job_id = (await site.call("POST", "/v1/jobs", {"queue": "naps"}))["job_id"]
        claimed = await claim()
        assert await wait(claimed) == {}
        await site.call("POST", f"/v1/attempts/{claimed['lease_token']}:release", {"delay_s": 1})
        await site.correct_clocks()
        assert site.seconds_until((await site.job(job_id))["next_attempt_at"]) == about(600)
        await asyncio.sleep(615)
        assert await wait(await claim()) == {"nap": None}
