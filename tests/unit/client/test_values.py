"""Dates, UUIDs, decimals, dataclasses, models and registered types are encoded wherever the SDK writes JSON."""

import json
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from uuid import UUID

import msgspec
import pydantic
import pytest

from wheelsched.client import NewJob, NewSchedule, register_type
from wheelsched.client.encoding import encode_json, encode_object
from wheelsched.testing import open_test_node
from wheelsched.worker.outcomes import succeeded

ID = UUID("12345678-1234-5678-1234-567812345678")


class Colour(Enum):
    RED = "red"


class Level(IntEnum):
    HIGH = 3


class Model(pydantic.BaseModel):
    due: date
    user_name: str = pydantic.Field(alias="userName")


@dataclass
class Box:
    content: object


class Renamed(msgspec.Struct, rename="camel"):
    invoice_id: UUID


class Money:
    def __init__(self, cents):
        self.cents = cents


class Euros(Money):
    pass


register_type(Money, lambda money: {"amount": Decimal(money.cents) / 100})

VALUES = [
    (datetime(2027, 1, 2, 3, 4, 5, 6, tzinfo=UTC), "2027-01-02T03:04:05.000006Z"),
    (date(2027, 1, 2), "2027-01-02"),
    (ID, str(ID)),
    (Decimal("0.10"), "0.10"),
    (Colour.RED, "red"),
    ({ID: [date(2027, 1, 2)]}, {str(ID): ["2027-01-02"]}),
    (Renamed(ID), {"invoiceId": str(ID)}),
    (Box([Model(due=date(2027, 1, 2), userName="ada")]), {"content": [{"due": "2027-01-02", "userName": "ada"}]}),
    (Box(Euros(150)), {"content": {"amount": "1.5"}}),
    (Box(2**70), {"content": 2**70}),
]


@pytest.mark.parametrize(("value", "expected"), VALUES)
def test_a_value_is_encoded_in_payloads_flows_schedules_and_results(value, expected):
    job = json.loads(encode_object(NewJob("q", value, tasks={"first": {"payload": value}}).body()))
    schedule = json.loads(encode_object(NewSchedule("s", "q", value).body()))
    assert job["payload"] == job["tasks"]["first"]["payload"] == schedule["job_template"]["payload"] == expected
    assert json.loads(succeeded("token", value).result) == expected


def test_what_the_standard_library_can_write_is_written_as_it_does():
    value = {"a": (1, 1e100, 2**70), 1: Level.HIGH, None: namedtuple("Point", "x y")(1, 2), 1.5: OrderedDict(é=True)}
    assert encode_json(value) == '{"a":[1,1e+100,1180591620717411303424],"1":3,"null":[1,2],"1.5":{"é":true}}'.encode()


@pytest.mark.parametrize("value", [object(), Box(object()), Model, {"a": b"bytes"}, {1, 2}], ids=lambda value: type(value).__name__)
def test_a_type_without_an_encoding_is_rejected(value):
    with pytest.raises(TypeError, match="is not JSON serializable"):
        encode_json(value)


def test_nan_and_cycles_are_rejected_inside_a_dataclass():
    with pytest.raises(ValueError, match="Out of range float"):
        encode_json(Box(float("nan")))
    cycle = Box(None)
    cycle.content = cycle
    with pytest.raises(ValueError, match="nested too deeply"):
        encode_json(cycle)


@pytest.mark.parametrize("kind", [Box, datetime, Level])
def test_a_built_in_encoding_cannot_be_replaced(kind):
    with pytest.raises(ValueError, match="has a built-in JSON encoding"):
        register_type(kind, str)


async def test_every_duration_argument_accepts_a_timedelta():
    minute, none = timedelta(minutes=1), timedelta()
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", {"wait_s": minute}, delay_s=minute, timeout_s=2 * minute, retry={"max_backoff_s": minute})
        assert (job.fire_at - job.created_at, job.timeout_s, job.retry["max_backoff_s"]) == (minute, 120, 60)
        assert job.payload == {"wait_s": "PT60S"}, "a payload's fields are not options"
        assert (await client.jobs.set(job.job_id, timeout_s=3 * minute)).timeout_s == 180
        with pytest.raises(TimeoutError):
            await client.jobs.wait(job, timeout_s=none)
        await client.advance_clock(by_s=minute)
        (claimed,) = await client.claim("q", lease_s=minute, wait_s=none)
        assert claimed.lease_expires_at == job.fire_at + minute
        assert (await client.heartbeat(claimed.lease_token, lease_s=2 * minute)).lease_expires_at == job.fire_at + 2 * minute
        done = await client.complete(claimed.lease_token, "retryable_failure", retry_after_s=minute)
        assert done.next_attempt_at == job.fire_at + minute
        await node.advance(s=minute)
        (claimed,) = await client.claim("q")
        await client.release(claimed.lease_token, delay_s=minute)
        assert (await client.jobs.get(job.job_id)).next_attempt_at == job.fire_at + 2 * minute
        (flexible,) = await client.jobs.create_many([NewJob("q", window_s=minute)], spread_s=minute)
        assert flexible.timing["window_s"] == 60
        await client.schedules.put("s", "q", every_s=minute, starting_deadline_s=minute)
        schedule = await client.schedules.set("s", every_s=5 * minute, starting_deadline_s=2 * minute)
        assert (schedule.every_s, schedule.starting_deadline_s) == (300, 120)
        assert (await client.queues.set("q", retention_s=60 * minute)).settings.retention_s == 3600
        assert (await client.events.list(wait_s=none)).next_cursor
