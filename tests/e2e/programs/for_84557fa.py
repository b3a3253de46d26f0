"""A program written for the first release. It must pass with that release's SDK and command line, and with today's. Do not modernise it."""

import asyncio
import dataclasses
import json
import subprocess
import sys
from datetime import UTC, datetime

from wheelsched.client import AsyncClient, BatchFailed, Client, NewJob, RetryPolicy
from wheelsched.core.errors import NotFound, QuotaExceeded, from_problem
from wheelsched.testing import START_MS, open_test_node

URL = sys.argv[1]
TEMPLATE = {"queue": "reports", "payload": {"n": 10**30}}


def command(line, *, code=0):
    done = subprocess.run(
        [sys.executable, "-m", "wheelsched.cli", *line.split(), "--url", URL, "--json"], input="", capture_output=True, text=True
    )
    assert (done.returncode, bool(done.stderr)) == (code, code != 0), done
    return json.loads(done.stdout or done.stderr)


def dead_letters(client, count):
    client.create_many([NewJob("failing")] * count)
    claimed = client.claim("failing", jobs_max=count)
    for job in claimed:
        client.complete(job.lease_token, "fatal_failure", error="no")
    return [job.job_id for job in claimed]


with Client(URL, connections_max=5) as client:
    job = client.create("mail", {"to": "ada"}, delay_s=60, priority="bulk", labels={"team": "a"})
    changed = client.update(job.job_id, delay_s=120, priority=None, payload=None, retry=RetryPolicy(max_attempts=2), if_version=1)
    assert (changed.priority, changed.labels, changed.payload, changed.retry["max_attempts"]) == ("bulk", {"team": "a"}, None, 2)
    assert client.get(job.job_id).version == 2
    assert command(f"jobs update {job.job_id} --priority critical")["priority"] == "critical"
    assert client.run(job.job_id).status == "QUEUED" and client.cancel(job.job_id).status == "CANCELLED"
    assert client.events(job.job_id)[-1].to_status == "CANCELLED" and client.attempts(job.job_id) == ()
    client.create_many([dataclasses.replace(NewJob("mail", delay_s=60), payload=number) for number in range(3)])
    assert sorted(each.payload for each in client.iterate(queue="mail", status="SCHEDULED", page_size=2)) == [0, 1, 2]
    assert len(client.list(queue="mail", limit=2)) == 2

    assert client.put_queue("mail", max_concurrency=3).settings.max_concurrency == 3
    assert client.pause("mail").paused and client.queue("mail").paused and not client.resume("mail").paused
    assert "mail" in [queue.name for queue in client.queues()]

    dead = dead_letters(client, 8)
    assert len(client.dead_letters("failing")) == len(command("dlq list failing")["jobs"]) == 8
    client.discard(dead[0])
    assert client.redrive(dead[1]).status == "QUEUED"
    assert (client.redrive_all("failing", job_ids=[]), client.redrive_all("failing", job_ids=dead[2:4])) == (0, 2)
    assert client.discard_all("failing", limit=1) == 1
    assert command(f"dlq redrive failing {dead[1]}") == {"redriven": 0}
    assert command("dlq redrive failing", code=2)["error"]["code"] == "usage"
    assert command("dlq discard failing --all") == {"discarded": 3}

    start = datetime(2026, 1, 1, tzinfo=UTC)
    made = client.create_schedule("report", {"cron": "0 * * * *", "start_at": start, "job_template": TEMPLATE})
    assert made["job_template"]["payload"] == {"n": 10**30} and made["start_at"].startswith("2026-01-01T00:00:00")
    assert client.patch_schedule("report", {"cron": "30 * * * *"}, if_version=1)["cron"] == "30 * * * *"
    assert client.put_schedule("poll", {"every_s": 60, "job_template": TEMPLATE})["version"] == 1
    try:
        client.put_schedules([{"name": "good", "every_s": 60, "job_template": TEMPLATE}, {"name": "bad", "cron": "x"}])
        raise AssertionError("an invalid schedule was stored")
    except BatchFailed as error:
        assert error.results[0]["name"] == "good" and error.results[1].status == 400
    assert [each["name"] for each in client.list_schedules(queue="reports")] == ["good", "poll", "report"]
    assert client.pause_schedule("poll")["paused"] and not client.resume_schedule("poll")["paused"]
    assert len(client.preview_schedule({"cron": "@daily"}, after=start, count=3)["next_runs"]) == 3
    assert client.run_schedule("report").payload == {"n": 10**30} and client.run_schedule("report", payload=None).payload is None
    assert client.backfill_schedule("report", start, "2026-01-01T02:00:00Z").created == 2
    assert len(client.schedule_runs("report", limit=2)) == 2
    assert command("schedules patch report --zone Europe/Berlin")["time_zone"] == "Europe/Berlin"
    assert command("schedules show report") == client.get_schedule("report")
    assert command("schedules delete good poll")["deleted"] == ["good", "poll"]
    client.delete_schedule("report")
    assert command("restore --release") == {"was_held": False}

assert QuotaExceeded("no", errors=[{"pointer": "/a"}]).errors == ({"pointer": "/a"},)
assert type(from_problem({"code": "not-found", "detail": "gone"})) is NotFound


async def main():
    async with AsyncClient(URL) as client:
        assert len([job async for job in client.iterate(queue="mail")]) == 4 and len(await client.dead_letters("failing")) == 0
    async with open_test_node(start_ms=START_MS + 5, serve=True) as node, AsyncClient(node.url) as client:
        mail = await node.create(queue="mail", delay_s=900, payload={"to": "ada"})
        assert await node.claim("mail") == []
        before = node.clock.sleeper_count
        sleeper = asyncio.create_task(node.clock.sleep_until(10**9))
        await asyncio.sleep(0)
        assert node.clock.sleeper_count == before + 1
        sleeper.cancel()
        assert await node.advance(s=900, ms=250) == node.now_ms == START_MS + 900_255
        (job,) = await node.claim("mail")
        queue = await node.queue("mail")
        assert (queue.tenant, queue.running, queue.lateness_p50_s) == ("default", 1, 0.25)
        await node.crash_and_restart()
        await node.complete(job)
        assert job.state.job_id == mail.job_id and await node.status(mail) == "SUCCEEDED"
        assert [each.status for each in await client.list(queue="mail")] == ["SUCCEEDED"]


asyncio.run(main())
