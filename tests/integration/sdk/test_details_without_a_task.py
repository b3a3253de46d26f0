"""What JSON does not keep of a payload goes wherever the payload goes, also if no task sends it."""

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tests.integration.tenants.two_queues import TwoQueues, open_cluster
from tests.support.observed import observed
from wheelsched.client import Codec, NewJob
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Job

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

NINE = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Patch(pydantic.BaseModel):
    name: str | None = None
    phone: str | None = None


@dataclass
class Update:
    patch: Patch
    at: datetime


RENAME = Patch(name="x")


@pytest.fixture
async def node():
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        yield node


async def create(client, payload):
    await client.jobs.create("q", payload)


async def change_job(client, payload):
    job = await client.jobs.create("q", "old", labels={"customer": "acme"})
    assert (await client.jobs.set(job.job_id, payload=payload)).labels["customer"] == "acme"


async def change_schedule(client, payload):
    await client.schedules.put("s", "q", "old", labels={"customer": "acme"})
    assert (await client.schedules.set("s", payload=payload)).labels["customer"] == "acme"
    await client.schedules.run("s")


async def run_schedule(client, payload):
    await client.schedules.put("s", "q", "old")
    await client.schedules.run("s", payload=payload)


async def run_flow(client, payload):
    await client.schedules.put("s", "flows", "old", tasks={"q": {}})
    await client.schedules.run("s", payload=payload)


SENDERS = [create, change_job, change_schedule, run_schedule, run_flow]


async def received(node, kind):
    app = App()

    @app.task("q")
    async def handle(job: Job[kind]) -> None: ...

    (ended,) = await node.work_off(app)
    return ended.job.payload


@pytest.mark.parametrize("send", SENDERS)
@pytest.mark.parametrize("size", [(1, 2), [1, 2]])
async def test_a_calls_payload_has_all_the_details_of_its_arguments(node, send, size):
    app, seen = App(), []

    @app.function("q")
    async def update(patch: Patch, *, at: datetime, size: Any) -> None:
        seen.extend((patch, at, size))

    await send(node.client, update.new(RENAME, at=NINE, size=size).payload)
    await node.work_off(app)
    assert observed(seen) == observed([RENAME, NINE, size])


@pytest.mark.parametrize(
    ("sent", "kind", "expected"),
    [
        (Update(RENAME, NINE), Update, Update(RENAME, NINE)),
        ([{"at": NINE, "patch": RENAME}], list[Update], [Update(RENAME, NINE)]),
        ({"ada": RENAME, "bob": Patch(phone=None)}, dict[str, Patch], {"ada": RENAME, "bob": Patch(phone=None)}),
        (RENAME, dict, {"name": "x", "phone": None}),
    ],
)
async def test_details_are_found_at_any_depth_and_suit_the_declared_type(node, sent, kind, expected):
    job = await node.client.jobs.create("q", sent)
    assert "ada" not in job.labels[DETAILS_LABEL]
    assert observed(await received(node, kind)) == observed(expected)


async def test_a_payload_with_the_same_json_does_not_keep_the_old_details(node):
    job = await node.client.jobs.create("q", RENAME)
    await node.client.jobs.set(job.job_id, payload=Patch(name="x", phone=None))
    assert (await received(node, Patch)).model_fields_set == {"name", "phone"}


@pytest.mark.parametrize("send", SENDERS)
async def test_a_client_with_a_codec_shows_no_details(node, send):
    await send(node.client._with_codec(Codec(bytes, bytes)), RENAME)
    (job,) = (await node.client.jobs.list(queue="q")).items
    assert DETAILS_LABEL not in job.labels


def test_the_details_never_change_the_payload_or_go_to_a_callback():
    assert json.loads(bytes(NewJob("q", RENAME).body()["payload"])) == {"name": "x", "phone": None}
    assert "labels" not in NewJob("q", RENAME, target={"type": "http", "url": "http://127.0.0.1/"}).body()


async def test_a_request_with_details_repeats_the_same_one_without_them(node):
    await node.client.schedules.put("s", "q")
    for send in (lambda **job: node.client.jobs.create("q", **job), lambda **run: node.client.schedules.run("s", **run)):
        first = await send(payload=RENAME.model_dump(), idempotency_key="k")
        assert (await send(payload=RENAME, idempotency_key="k")).job_id == first.job_id


@pytest.mark.virtual_time
async def test_a_task_hides_the_details_that_it_inherits_from_a_private_flow(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await TwoQueues(cluster).open()
        await team.ok("PUT", "/v1/queues/payroll", {"private": True})
        flow = {"queue": "payroll", "payload": 1, "labels": {DETAILS_LABEL: "guess"}, "tasks": {"only": {"queue": "orders"}}}
        await team.ok("POST", "/v1/jobs", flow)
        for scope, labels in (("operate", {DETAILS_LABEL: "guess"}), ("read", {})):
            token = (await team.ok("POST", "/v1/tokens", {"name": scope, "scopes": sorted({"read", scope})}))["token"]
            listed, found = [
                (await team.call("GET", f"/v1/jobs?queue=orders{query}", token=token)).json["jobs"]
                for query in ("", f"&label={DETAILS_LABEL}:guess")
            ]
            assert (listed[0]["labels"], len(found)) == (labels, len(labels))
