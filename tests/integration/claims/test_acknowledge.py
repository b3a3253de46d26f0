"""An acknowledged attempt is never repeated unless its worker asks for that, and a claim says whether its job was delivered before."""

from __future__ import annotations

import pytest

from wheelsched.client import Completion
from wheelsched.client.acknowledging import acknowledge_and_complete
from wheelsched.core.errors import PayloadTooLarge, StaleLease
from wheelsched.core.ids import parse_token
from wheelsched.model.commands import Acknowledge, ReleaseLease
from wheelsched.testing import open_test_node


async def start(node, **options):
    await node.client.jobs.create("q", **options)
    (claimed,) = await node.client.claim("q", lease_s=10, worker="w1")
    return claimed


@pytest.mark.parametrize("options", [{}, {"job_key": "k"}], ids=["plain", "keyed"])
@pytest.mark.parametrize("code", ["lease_expired", "timed_out", "released"])
async def test_a_job_whose_worker_is_lost_is_dead_until_it_is_redriven(code, options):
    async with open_test_node() as node:
        client = node.client
        claimed = await start(node, timeout_s=5 if code == "timed_out" else 60, **options)
        for _ in range(2):
            response = await client.acknowledge(claimed.lease_token)
            assert (response.job_id, response.cancel_requested) == (claimed.job_id, False)
        await node.crash_and_restart()
        if code == "released":
            assert b'"status":"DEAD"' in await client.request("POST", f"/v1/attempts/{claimed.lease_token}:release")
        await node.advance(s=3600)
        job = await client.jobs.get(claimed.job_id)
        assert (job.status, job.attempt, job.last_error["type"], job.last_error["code"]) == ("DEAD", 1, "worker_lost", code)
        assert [attempt.outcome for attempt in await client.jobs.attempts(job.job_id)] == [code]
        assert not await client.claim("q")

        await client.jobs.redrive(job.job_id)
        (again,) = await client.claim("q", lease_s=1)
        assert (again.attempt, again.redelivered) == (2, True)
        await node.advance(s=3600)
        assert (await client.jobs.get(job.job_id)).status == "QUEUED", "the acknowledgement applied to the first attempt only"


@pytest.mark.parametrize(
    ("outcome", "status"),
    [
        ("succeeded", "SUCCEEDED"),
        ("retryable_failure", "RETRYING"),
        ("fatal_failure", "DEAD"),
        ("cancelled", "CANCELLED"),
        (None, "RETRYING"),
    ],
)
async def test_the_worker_still_decides_the_outcome(outcome, status):
    async with open_test_node() as node:
        claimed = await start(node)
        await node.client.acknowledge(claimed.lease_token)
        await node.client.heartbeat(claimed.lease_token, lease_s=100)
        if outcome is None:
            await node.client.release(claimed.lease_token, delay_s=5)
        else:
            await node.client.complete(claimed.lease_token, outcome, retry_after_s=5)
        before = await node.client.jobs.get(claimed.job_id)
        assert (before.status, before.last_error) == (status, None)
        with pytest.raises(StaleLease):
            await node.client.acknowledge(claimed.lease_token)
        assert await node.client.jobs.get(claimed.job_id) == before


async def test_a_job_that_is_being_cancelled_says_so_and_ends_as_cancelled():
    async with open_test_node() as node:
        claimed = await start(node)
        await node.client.jobs.cancel(claimed.job_id)
        assert (await node.client.acknowledge(claimed.lease_token)).cancel_requested
        await node.advance(s=11)
        assert (await node.client.jobs.get(claimed.job_id)).status == "CANCELLED"


async def test_a_reset_connection_does_not_take_an_acknowledged_job_from_its_worker():
    async with open_test_node() as node:
        claimed = await start(node)
        await node.client.acknowledge(claimed.lease_token)
        await node.node.propose(ReleaseLease(*parse_token(claimed.lease_token), undelivered=True))
        assert (await node.client.complete(claimed.lease_token)).status == "SUCCEEDED"


async def test_a_batch_has_a_result_for_each_token_and_a_stale_or_foreign_one_changes_nothing():
    async with open_test_node() as node:
        client = node.client
        stale = await start(node)
        await client.release(stale.lease_token)
        (current,) = await client.claim("q", lease_s=10)
        other = await start(node)
        assert (await node.node.propose(Acknowledge(*parse_token(current.lease_token), "other-tenant"))).refusal == "stale-lease"
        results = await client.acknowledge_many([stale.lease_token, "nonsense", other.lease_token])
        assert [type(result).__name__ for result in results] == ["StaleLease", "StaleLease", "RunningAttempt"]
        await node.advance(s=3600)
        assert [(await client.jobs.get(each.job_id)).status for each in (current, other)] == ["QUEUED", "DEAD"]
        with pytest.raises(PayloadTooLarge, match=r"1,?000"):
            await client.request("POST", "/v1/attempts:acknowledge", {"acknowledgements": [{"token": "t"}] * 1_001})


async def test_a_batch_can_complete_other_attempts_and_is_safe_to_repeat():
    async with open_test_node() as node:
        transport, (done, starting) = node.client._transport, [await start(node) for _ in range(2)]
        completions = [Completion("nonsense", "succeeded"), Completion(done.lease_token, "succeeded", result=7)]
        with pytest.raises(PayloadTooLarge, match=r"1,?000"):
            await acknowledge_and_complete(transport, [starting.lease_token], completions * 501)
        for _ in range(2):
            acknowledged, completed = await acknowledge_and_complete(transport, [starting.lease_token, "nonsense"], completions)
            assert [type(each).__name__ for each in acknowledged + completed] == ["RunningAttempt", "StaleLease", "StaleLease", "Completed"]
        await node.advance(s=3600)
        jobs = [await node.client.jobs.get(each.job_id) for each in (done, starting)]
        assert [(job.status, job.result) for job in jobs] == [("SUCCEEDED", 7), ("DEAD", None)]


@pytest.mark.parametrize("how", ["release", "snooze", "failure", "expiry", "undelivered"])
async def test_a_claim_is_redelivered_only_if_a_worker_has_had_the_job(how):
    async with open_test_node() as node:
        first = await start(node, payload={"n": 1})
        assert not first.redelivered
        if how in ("release", "snooze"):
            await node.client.release(first.lease_token, delay_s=1 if how == "snooze" else None)
        elif how == "failure":
            await node.client.complete(first.lease_token, "retryable_failure")
        elif how == "undelivered":
            await node.node.propose(ReleaseLease(*parse_token(first.lease_token), undelivered=True))
        await node.advance(s=60)
        (second,) = await node.client.claim("q")
        assert (second.redelivered, second.payload) == (how != "undelivered", {"n": 1})
        await node.client.release(second.lease_token)
        await node.crash_and_restart()
        assert (await node.client.claim("q"))[0].redelivered


async def lose(node, **options):
    claimed = await start(node, **options)
    await node.client.acknowledge(claimed.lease_token)
    await node.advance(s=60)
    assert (await node.client.jobs.get(claimed.job_id)).status == "DEAD"
    return claimed


@pytest.mark.parametrize("options", [{}, {"job_key": "k"}, {"timeout_s": 5}], ids=["plain", "keyed", "timed out"])
async def test_a_lost_worker_can_still_report_its_success(options):
    async with open_test_node() as node:
        client, claimed = node.client, await lose(node, **options)
        for _ in range(2):
            assert (await client.complete(claimed.lease_token, result=7)).status == "SUCCEEDED"
            job = await client.jobs.get(claimed.job_id)
            assert (job.status, job.result) == ("SUCCEEDED", 7)
            assert [attempt.outcome for attempt in await client.jobs.attempts(job.job_id)] == ["succeeded"]
            assert [event.to_status for event in await client.jobs.events(job.job_id)][-3:] == ["RUNNING", "DEAD", "SUCCEEDED"]
            assert [event.data["from"] for event in (await client.events.list(types=["succeeded"])).items] == ["DEAD"]
            assert not any((await client.queues.get("q")).depth["DEAD"].values())
            assert not (await client.jobs.list(status="DEAD")).items
            await node.crash_and_restart()
        await node.advance(s=32 * 86_400)
        assert not (await client.jobs.list(status="SUCCEEDED")).items


async def test_a_lost_worker_can_still_ask_for_another_run():
    async with open_test_node() as node:
        claimed = await lose(node, job_key="k")
        await node.client.release(claimed.lease_token, delay_s=5)
        assert not await node.client.claim("q")
        await node.advance(s=5)
        assert [job.idempotency_key for job in await node.client.claim("q")] == [claimed.idempotency_key]


async def test_a_late_success_is_rejected_after_a_redrive_and_without_an_acknowledgement():
    async with open_test_node() as node:
        unacknowledged, redriven = await start(node, retry={"max_attempts": 1}), await lose(node)
        await node.client.jobs.redrive(redriven.job_id)
        for claimed in (unacknowledged, redriven):
            with pytest.raises(StaleLease):
                await node.client.complete(claimed.lease_token)
