"""What attempts leave behind, through the API: a checkpoint for the next attempt, and a log for people."""

from __future__ import annotations

import json

import pytest

from tests.harness import node as direct
from tests.harness.callers import Callers, open_callers
from tests.harness.checks import check_rows
from tests.harness.upgraded_node import upgraded_node
from tests.support.backups import back_up, restored_node
from wheelsched.client import Completion, Heartbeat, LogLine
from wheelsched.core.errors import InvalidRequest, NotFound, PayloadTooLarge, StaleLease
from wheelsched.engine import Transaction
from wheelsched.model import keys
from wheelsched.model.job_logs import LOG_LETTER
from wheelsched.model.rows import decode_counts
from wheelsched.services.backup import verify
from wheelsched.testing import open_test_node

RETRY = {"retry": {"max_attempts": 3}}


async def start(node, **options):
    await node.client.jobs.create("q", **options)
    (claimed,) = await node.client.claim("q", lease_s=10)
    return claimed


async def messages(node, job):
    return [[line.message for line in log.lines] for log in await node.client.jobs.logs(job.job_id)]


def log_row_count(node):
    return sum(key[2:3] == LOG_LETTER for key, _ in node.store.scan(keys.META, b"", b"", 10_000))


def stored_bytes(node):
    """Return the size of all jobs, after checking that the leader's memory agrees with the stored counts."""
    stored = sum(decode_counts(row).stored_bytes for _, row in node.store.scan(keys.COUNTS, b"", b"", 10_000))
    assert stored == sum(queue.stored_bytes for queue in node.node.dispatcher.queues)
    return stored


@pytest.mark.parametrize("options", [RETRY, {"job_key": "k", **RETRY}, {"tasks": {"q": RETRY}}], ids=["plain", "keyed", "task of a flow"])
async def test_a_checkpoint_reaches_every_later_claim(options):
    async with open_test_node() as node:
        client = node.client
        claimed = await start(node, payload={"n": 1}, **options)
        assert claimed.checkpoint is None
        for number, end in enumerate(("expiry", "release", "snooze", "failure", "redrive")):
            state = {"done": number, "big": 2**63 - 1}
            await client.checkpoint(claimed.lease_token, state)
            assert (await client.jobs.get(claimed.job_id)).checkpoint == state
            if end in ("release", "snooze"):
                await client.release(claimed.lease_token, delay_s=5 if end == "snooze" else None)
            elif end != "expiry":
                await client.complete(claimed.lease_token, "retryable_failure")
            if end == "redrive":
                await client.jobs.redrive(claimed.job_id)
            if number % 2:
                await node.crash_and_restart()
            await node.advance(s=100)
            stale, (claimed,) = claimed, await client.claim("q", lease_s=10)
            assert (claimed.checkpoint, claimed.payload) == (state, {"n": 1})
            with pytest.raises(StaleLease):
                await client.checkpoint(stale.lease_token, "stale")
        await client.checkpoint(claimed.lease_token, None)
        assert b"checkpoint" not in await client.request("GET", f"/v1/jobs/{claimed.job_id}")


@pytest.mark.parametrize("status", ["SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "SUCCEEDED", "DEAD", "CANCELLED", "deleted"])
async def test_a_stale_worker_changes_nothing_in_any_status(status):
    async with open_test_node() as node:
        client = node.client
        claimed = await start(node)
        token = claimed.lease_token
        await client.checkpoint(token, "valid")
        outcome = {"RETRYING": "retryable_failure", "SUCCEEDED": "succeeded", "CANCELLED": "cancelled"}.get(status, "fatal_failure")
        await client.complete(token, outcome, retry_after_s=60, log=[LogLine("valid")])
        if status == "SCHEDULED":
            await client.request("POST", "/v1/queues/q/dead-letters:redrive", {"all": True, "spread_s": 86_400})
        elif status in ("QUEUED", "RUNNING"):
            await client.jobs.redrive(claimed.job_id)
        elif status == "deleted":
            await client.jobs.discard(claimed.job_id)
        if status == "RUNNING":
            await client.claim("q")
        rows = {family: node.store.scan(family, b"", b"", 10_000) for family in keys.STATE_FAMILIES}
        stale = [LogLine("stale")]
        for call in (client.checkpoint(token, "stale"), client.heartbeat(token, log=stale), client.release(token, log=stale)):
            with pytest.raises(StaleLease):
                await call
        assert rows == {family: node.store.scan(family, b"", b"", 10_000) for family in keys.STATE_FAMILIES}
        if status != "deleted":
            job = await client.jobs.get(claimed.job_id)
            assert (job.status, job.checkpoint, await messages(node, job)) == (status, "valid", [["valid"]])


async def test_a_job_that_is_being_cancelled_still_takes_a_checkpoint_and_a_log():
    async with open_test_node() as node:
        claimed = await start(node)
        await node.client.jobs.cancel(claimed.job_id)
        assert (await node.client.checkpoint(claimed.lease_token, 1)).cancel_requested
        await node.client.complete(claimed.lease_token, "cancelled", log=[LogLine("stopping")])
        assert ((await node.client.jobs.get(claimed.job_id)).checkpoint, await messages(node, claimed)) == (1, [["stopping"]])


async def test_every_request_that_takes_a_log_adds_to_it_and_resent_lines_count_once():
    async with open_test_node() as node:
        client = node.client
        claimed = await start(node)
        lines = [LogLine(f"<b>\x1b[2J\x00 é {number}", "warning", node.now, number) for number in range(1, 5)]
        await client.heartbeat(claimed.lease_token, log=lines[:1])
        await client.heartbeat_many([Heartbeat(claimed.lease_token, log=lines[:3])])
        await node.crash_and_restart()
        await client.complete_many([Completion(claimed.lease_token, "retryable_failure", retry_after_s=0, log=lines[1:])])
        (second,) = await client.claim("q")
        await client.release(second.lease_token, log=[LogLine("released")])
        (third,) = await client.claim("q")
        await client.complete_and_claim([Completion(third.lease_token, "succeeded", log=[LogLine("done"), LogLine("done")])], "q")
        first_log, *later = await client.jobs.logs(claimed.job_id)
        assert (first_log.attempt, first_log.lines, first_log.dropped) == (1, tuple(lines), 0)
        assert [(log.attempt, log.lines) for log in later] == [
            (2, (LogLine("released", "info", node.now, 1),)),
            (2, (LogLine("done", "info", node.now, 1), LogLine("done", "info", node.now, 2))),
        ]


async def test_a_long_log_keeps_its_first_and_last_lines_and_counts_the_rest():
    async with open_test_node() as node:
        claimed = await start(node)
        for first in range(0, 600, 100):
            await node.client.heartbeat(claimed.lease_token, log=[LogLine(f"{first + n + 1:<944}") for n in range(100)])
        await node.client.complete(claimed.lease_token, log=[LogLine(f"{1_000:<944}", number=1_000)])
        (log,) = await node.client.jobs.logs(claimed.job_id)
        assert [line.number for line in log.lines] == [int(line.message) for line in log.lines] == [*range(1, 33), *range(573, 601), 1_000]
        assert log.dropped == 1_000 - 61


@pytest.mark.parametrize("attempts_max", [1, 2])
async def test_the_log_of_an_attempt_that_has_timed_out_is_accepted_late(attempts_max):
    async with open_test_node() as node:
        claimed = await start(node, timeout_s=1, retry={"max_attempts": attempts_max})
        await node.advance(s=60)
        with pytest.raises(StaleLease):
            await node.client.complete(claimed.lease_token, "retryable_failure", log=[LogLine("still waiting for the lock")])
        assert await messages(node, claimed) == [["still waiting for the lock"]]
        assert stored_bytes(node) > 50
        assert len(await node.client.claim("q", jobs_max=10)) == attempts_max - 1


async def test_logs_and_checkpoints_are_bounded_counted_and_deleted_with_the_job():
    async with open_test_node() as node:
        client = node.client
        await client.jobs.create("q")
        for number in range(13):
            (claimed,) = await client.claim("q")
            await client.release(claimed.lease_token, log=[LogLine(f"{number:<1000}")])
        assert [int(lines[0]) for lines in await messages(node, claimed)] == [*range(3, 13)]
        (claimed,) = await client.claim("q")
        await client.checkpoint(claimed.lease_token, "x" * 5_000)
        await client.complete(claimed.lease_token, "fatal_failure")
        await client.request("POST", "/v1/queues/q/dead-letters:redrive", {"all": True, "spread_s": 86_400})
        await client.request("PATCH", f"/v1/jobs/{claimed.job_id}", {"labels": {"a": "b"}})
        assert (await client.jobs.get(claimed.job_id)).checkpoint == "x" * 5_000
        assert (log_row_count(node), stored_bytes(node) // 1_000) == (10, 15)
        await client.jobs.cancel(claimed.job_id)
        await node.advance(s=32 * 86_400)
        with pytest.raises(NotFound):
            await client.jobs.logs(claimed.job_id)
        assert (log_row_count(node), stored_bytes(node)) == (0, 0)


@pytest.mark.parametrize(
    ("verb", "fields", "error", "words"),
    [
        ("checkpoint", {"state": "x" * 65_535}, PayloadTooLarge, "state has 65537 bytes, but the limit is 65536"),
        ("checkpoint", {}, InvalidRequest, "state is required"),
        ("complete", {"log": [{"message": "", "level": "loud"}]}, InvalidRequest, "expected one of debug, info"),
        ("complete", {"log": [{"message": "", "at": "today"}]}, InvalidRequest, "log.0.at"),
        ("complete", {"log": [{"message": "", "at": "9999-12-31T23:59:59-23:00"}]}, InvalidRequest, "log.0.at"),
        ("complete", {"log": [{"message": "", "number": 0}]}, InvalidRequest, "below 1"),
    ],
)
async def test_input_beyond_a_limit_is_rejected_and_nothing_is_stored(verb, fields, error, words):
    async with open_test_node() as node:
        claimed = await start(node)
        body = fields | {"outcome": "succeeded"} if verb == "complete" else fields
        with pytest.raises(error, match=words):
            await node.client.request("POST", f"/v1/attempts/{claimed.lease_token}:{verb}", body)
        if verb in ("heartbeat", "complete"):
            batch = {"heartbeats" if verb == "heartbeat" else "completions": [{"token": claimed.lease_token, **body}]}
            (result,) = json.loads(await node.client.request("POST", f"/v1/attempts:{verb}", batch))["results"]
            assert result["status"] == error.status
        job = await node.client.jobs.get(claimed.job_id)
        assert (job.status, job.checkpoint, await messages(node, job)) == ("RUNNING", None, [])


async def leave_data(callers, **options):
    """Claim a new job, and give it a checkpoint, a log and an acknowledgement. Return the paths of the job and of the attempt."""
    await callers.ok("POST", "/v1/jobs", {"queue": "q"}, **options)
    (job,) = (await callers.ok("POST", "/v1/queues/q:claim", {"lease_s": 10}, **options))["jobs"]
    attempt = f"/v1/attempts/{job['lease_token']}"
    await callers.ok("POST", attempt + ":acknowledge", **options)
    await callers.ok("POST", attempt + ":checkpoint", {"state": "secret state"}, **options)
    await callers.ok("POST", attempt + ":heartbeat", {"log": [{"message": "secret line"}]}, **options)
    return f"/v1/jobs/{job['job_id']}", attempt


async def test_only_tokens_that_may_see_a_job_s_content_see_its_checkpoint_and_log(tmp_path):
    async with open_callers(tmp_path) as callers:
        job, attempt = await leave_data(callers, tenant="acme")
        reader, foreign = await callers.token("read"), await callers.token("work", "read", tenant="bolt")
        assert (await callers.call("POST", attempt + ":checkpoint", {"state": 2}, token=foreign)).status == 409
        assert (await callers.call("POST", attempt + ":heartbeat", {"log": [{"message": "foreign"}]}, token=foreign)).status == 409
        assert (await callers.call("POST", attempt + ":checkpoint", {"state": 2}, token=reader)).status == 403
        for token in (foreign, await callers.token("read", queues=["other"])):
            assert (await callers.call("GET", job + "/logs", token=token)).status == 404
        assert (await callers.ok("GET", job, token=reader))["checkpoint"] == "secret state"
        (log,) = (await callers.ok("GET", job + "/logs", token=reader))["attempts"]
        assert [line["message"] for line in log["lines"]] == ["secret line"]
        assert "secret" not in (await callers.call("GET", "/v1/jobs?view=basic", token=reader)).text

        await callers.ok("PUT", "/v1/queues/q", {"private": True}, tenant="acme")
        assert (await callers.call("GET", job + "/logs", token=reader)).status == 403
        operator = await callers.token("read", "operate")
        for path in (job, job + "/logs", "/v1/jobs"):
            assert "secret" not in (await callers.call("GET", path, token=reader)).text
            assert "secret" in (await callers.call("GET", path, token=operator)).text

        await callers.ok("DELETE", "/v1/tenants/acme")
        await callers.node.node.tenants.wipe()
        assert log_row_count(callers.node) == 0


async def test_a_tenant_whose_storage_is_full_cannot_add_to_its_logs_but_can_finish_its_jobs(tmp_path):
    async with open_callers(tmp_path) as callers:
        job, attempt = await leave_data(callers, tenant="acme")
        await callers.ok("PUT", "/v1/tenants/acme", {"max_stored_bytes": 50})
        await callers.ok("POST", attempt + ":complete", {"outcome": "succeeded", "log": [{"message": "more"}]}, tenant="acme")
        response = await callers.ok("GET", job + "/logs", tenant="acme")
        assert (response["status"], len(response["attempts"][0]["lines"]), response["attempts"][0]["dropped"]) == ("SUCCEEDED", 1, 1)


@pytest.mark.parametrize("group_count", [4, 16])
async def test_a_backup_has_the_checkpoint_the_log_and_the_acknowledgement(tmp_path, group_count):
    async with direct.open_test_node() as node:
        paths = [(await leave_data(Callers(node), token=None))[0] for _ in range(4)]
        manifest = await back_up(node, tmp_path / "b")
    assert verify(tmp_path / "b") == (manifest, [])
    async with restored_node(tmp_path / "b", now_ms=node.clock.wall_ms(), settings={"cluster": {"group_count": group_count}}) as again:
        await again.advance(s=60)
        callers = Callers(again)
        for path in paths:
            assert (await callers.ok("GET", path, token=None))["last_error"]["type"] == "worker_lost"
            assert "secret line" in (await callers.call("GET", path + "/logs", token=None)).text
            await callers.ok("POST", path + ":redrive", token=None)
        claimed = (await callers.ok("POST", "/v1/queues/q:claim", {"max": 10}, token=None))["jobs"]
        assert [job["checkpoint"] for job in claimed] == ["secret state"] * 4


@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize(("count", "width"), [(1, 9_000), (40, 8_000), (5_000, 5)])
async def test_a_log_that_is_too_long_is_trimmed_and_its_outcome_is_recorded(count, width, is_numbered):
    async with open_test_node() as node:
        claimed = await start(node)
        lines = [{"message": f"{n:<{width}}end"} | ({"number": n} if is_numbered else {}) for n in range(1, count + 1)]
        await node.client.request("POST", f"/v1/attempts/{claimed.lease_token}:complete", {"outcome": "succeeded", "log": lines})
        assert (await node.client.jobs.get(claimed.job_id)).status == "SUCCEEDED"
        (log,) = await node.client.jobs.logs(claimed.job_id)
        assert (log.lines[0].number, log.lines[-1].number, len(log.lines) + log.dropped) == (1, count, count)
        for line in log.lines:
            assert line.message.startswith(str(line.number)) and line.message.endswith("end") and len(line.message.encode()) <= 8_192


async def test_adding_a_line_to_a_full_log_writes_little(monkeypatch):
    async with open_test_node() as node:
        claimed, written, put = await start(node), [], Transaction.put
        await node.client.heartbeat(claimed.lease_token, log=[LogLine("x" * 60)] * 900)

        def count(txn, family, key, row):
            written.append(len(row or b""))
            put(txn, family, key, row)

        monkeypatch.setattr(Transaction, "put", count)
        for number in range(100):
            await node.client.heartbeat(claimed.lease_token, log=[LogLine(f"{number:<60}")])
        assert 60 < sum(written) / 100 < 3_000
        (lines,) = await messages(node, claimed)
        assert [int(line) for line in lines[-100:]] == [*range(100)]
        assert 56 * 1_024 < len(lines) * (60 + 80) <= 64 * 1_024
        await node.client.complete(claimed.lease_token)
        await node.client.jobs.discard(claimed.job_id, finished=True)
        assert (log_row_count(node), stored_bytes(node)) == (0, 0)


async def start_logging(node, lines):
    job = await node.client.jobs.create("q")
    (claimed,) = await node.client.claim("q")
    await node.client.request("POST", path := f"/v1/attempts/{claimed.lease_token}:heartbeat", {"log": lines})
    return job.job_id, path


@pytest.mark.slow
async def test_a_log_from_format_3_goes_on_after_the_upgrade():
    lines = [{"message": f"{number:<900}"} for number in range(40)]
    async with upgraded_node(3, start_logging, lines[:39]) as (node, (job_id, path)):
        api = Callers(node)
        assert log_row_count(node) == 1
        await api.ok("POST", path, {"log": lines[39:]})
        (log,) = (await api.ok("GET", f"/v1/jobs/{job_id}/logs"))["attempts"]
        assert [int(line["message"]) for line in log["lines"]] == [*range(40)]
        assert log_row_count(node) > 1
        check_rows(node.store, node.node.group_count)
