"""A call in the place of a payload is rejected."""

import pytest

from wheelsched.client import Codec, NewJob, NewSchedule
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

digest = App().function("reports", name="digest")(lambda team: team)
encoded = App(codec=Codec(bytes, bytes)).task("encoded")(lambda job: None)
WAYS = {
    "jobs.create": lambda client, payload: client.jobs.create("reports", payload),
    "jobs.create_many": lambda client, payload: client.jobs.create_many([NewJob("reports", payload)]),
    "jobs.set": lambda client, payload: client.jobs.set(client.jobs.create("reports", delay_s=60).job_id, payload=payload),
    "a flow's task": lambda client, payload: client.jobs.create("flows", tasks={"a": {"payload": payload}}),
    "an outbox's row": lambda client, payload: NewJob("reports", payload).body(),
    "schedules.put": lambda client, payload: client.schedules.put("digest", "reports", payload, every_s=60),
    "schedules.put_many": lambda client, payload: client.schedules.put_many([NewSchedule("digest", "reports", payload, every_s=60)]),
    "schedules.set": lambda client, payload: client.schedules.set("digest", payload=payload),
    "schedules.run": lambda client, payload: client.schedules.run("digest", payload=payload),
    "a task with a codec": lambda client, payload: encoded.create_blocking(payload),
    "its flow": lambda client, payload: encoded.create_blocking(tasks={"a": {"payload": payload}}),
}


@pytest.fixture(scope="module")
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        node.client.schedules.put("digest", digest.new("sales"))
        yield node


@pytest.mark.parametrize("way", WAYS)
def test_only_a_payload_that_is_itself_a_job_is_rejected(node, way):
    call = digest.new("ops")
    WAYS[way](node.client, call.payload)
    WAYS[way](node.client, {"then": call})
    with pytest.raises(TypeError, match="the payload is itself a job"):
        WAYS[way](node.client, call)


def test_the_advice_for_changing_only_the_arguments_works(node):
    node.client.schedules.put("advice", digest.new("sales"))
    node.client.schedules.set("advice", payload=digest.new("ops").payload)
    run = node.client.schedules.run("advice")
    app = App()
    app.function("reports", name="digest")(digest)
    assert [each.result for each in node.work_off(app) if each.job.job_id == run.job_id] == ["ops"]
