"""A call is still the repeat of one that an SDK of 0.9.0 has sent with the same idempotency key, without the payload's details."""

import json
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import asdict

from wheelsched.client import NewJob
from wheelsched.core.errors import IdempotencyKeyReused
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Job
from wheelsched.worker.payloads.stored_details import DETAILS_NAME

NINE = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))
app = App()


@app.task("mail")
def remind(job: Job[datetime]) -> None: ...


def earlier_call(labels):
    """Return the job that 0.9.0 made of `remind.new(NINE, labels=labels)`."""
    return NewJob("mail", "2027-03-01T09:00:00+01:00", labels=labels)


async def create_job(client, call):
    return await client.jobs.create(**asdict(call.replace(idempotency_key="k")))


async def create_flow(client, call):
    return await create_job(client, NewJob("flows", tasks={"first": call.body()}))


async def create_from_outbox(client, call):
    request = {"queue": "mail", "payload": call.payload, "start_deadline_s": 60, "requested_at": "2026-01-01T00:00:00Z"}
    item = {**request, "idempotency_key": "k", **({"labels": call.labels} if call.labels else {})}
    return json.loads(await client.request("POST", "/v1/jobs:batch", {"jobs": [item]}))["results"][0]["job"]


@pytest.mark.parametrize("labels", [None, {"a": "1"}, {"z": "1"}, {"a": "1", "z": "1"}])
@pytest.mark.parametrize("create", [create_job, create_flow])
async def test_a_call_with_details_repeats_the_same_call_without_them(create, labels):
    call = remind.new(NINE, labels=labels)
    assert DETAILS_NAME in call.labels
    async with open_test_node() as node:
        first = await create(node.client, earlier_call(labels))
        assert (await create(node.client, call)).job_id == first.job_id
        with pytest.raises(IdempotencyKeyReused):
            await create(node.client, remind.new(NINE.replace(hour=10), labels=labels))


async def test_the_time_of_an_outboxs_request_is_not_compared():
    async with open_test_node() as node:
        first = await create_from_outbox(node.client, earlier_call(None))
        assert (await create_from_outbox(node.client, remind.new(NINE)))["job_id"] == first["job_id"]


async def test_a_schedule_with_details_repeats_the_same_schedule_without_them():
    async with open_test_node() as node:
        first = await node.client.schedules.create("daily", earlier_call(None), every_s=86_400, idempotency_key="k")
        assert (await node.client.schedules.create("daily", remind.new(NINE), every_s=86_400, idempotency_key="k")).version == first.version


async def test_calls_with_different_details_are_different_requests():
    async with open_test_node() as node:
        await create_job(node.client, remind.new(NINE))
        with pytest.raises(IdempotencyKeyReused):
            await create_job(node.client, remind.new(NINE.replace(tzinfo=ZoneInfo("Europe/Paris"))))
