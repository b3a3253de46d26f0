"""What may stand for a queue's name, and the errors for a call or a function in its place."""

from enum import Enum, StrEnum

import pytest

from wheelsched.client import AsyncClient, Client, NewJob, NewSchedule
from wheelsched.client.encoding import decode_json
from wheelsched.worker import App

pytestmark = pytest.mark.blocking_allowed

NOWHERE = "http://127.0.0.1:1"


@App().function("mail", name="send")
def send(to: str = "ada") -> None:
    pass


def open_fan_out(client, parent):
    with client.jobs.fan_out(parent):
        pass


@pytest.mark.parametrize("wrong", [send.new("secret"), NewJob("mail", "secret"), send, send.task])
@pytest.mark.parametrize(
    "enqueue",
    [
        lambda client, wrong: client.jobs.create(wrong),
        lambda client, wrong: client.create(wrong),
        lambda client, wrong: client.jobs.create_many([NewJob(wrong)]),
        open_fan_out,
    ],
)
def test_a_call_or_a_function_in_place_of_a_queue_is_rejected_before_any_request(enqueue, wrong):
    with Client(NOWHERE, retries=0) as client, pytest.raises(TypeError, match=r"needs a queue's name.*delay.*create_many\(\[") as raised:
        enqueue(client, wrong)
    assert "secret" not in str(raised.value)


async def test_the_async_client_rejects_a_call_in_place_of_a_queue():
    async with AsyncClient(NOWHERE, retries=0) as client:
        with pytest.raises(TypeError, match=r"needs a queue's name, not a call.*await function.delay_async"):
            await client.jobs.create(send.new())


def test_a_single_call_in_place_of_a_batch_is_rejected():
    with Client(NOWHERE, retries=0) as client, pytest.raises(TypeError, match=r"write create_many\(\[job\]\)"):
        client.jobs.create_many(send.new())


@pytest.mark.parametrize("base", [Enum, StrEnum])
def test_a_callable_member_of_an_enum_names_a_queue(base):
    class Queues(base):
        MAIL = "mail"

        def __call__(self, payload):
            return NewJob(self, payload)

    assert decode_json(NewSchedule("daily", Queues.MAIL, every_s=60).body()["job_template"]) == {"queue": "mail"}
    assert decode_json(Queues.MAIL(1)._encode()) == {"queue": "mail", "payload": 1}
