"""What JSON does not keep of a payload goes wherever the payload goes, also if no task sends it."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.resources import files
from typing import Annotated, Any, ClassVar
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tests.integration.tenants.two_queues import TwoQueues, open_cluster
from tests.support.observed import observed
from wheelsched.client import BatchFailed, Codec, NewJob
from wheelsched.core.errors import IdempotencyKeyReused
from wheelsched.core.limits import LABELS_MAX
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


@dataclass
class Money:
    ZERO: ClassVar["Money"]
    at: datetime


Money.ZERO = Money(NINE)


class Folder(pydantic.BaseModel):
    parent: "Folder | None" = None
    children: list["Folder"] = []

    @pydantic.field_serializer("parent")
    def has_parent(self, parent: object) -> bool:
        return parent is not None


async def test_a_class_variable_is_no_part_of_a_payload(node):
    await node.client.jobs.create("q", Money(NINE))
    assert observed(await received(node, Money)) == observed(Money(NINE))


def test_a_model_may_refer_back_to_itself_in_a_field_that_it_writes_differently():
    root = Folder()
    root.children.append(Folder(parent=root))
    assert json.loads(bytes(NewJob("q", root).body()["payload"])) == {"parent": False, "children": [{"parent": True, "children": []}]}


@pytest.mark.filterwarnings("error")
def test_a_deprecated_field_is_sent_without_a_warning():
    class Contact(pydantic.BaseModel):
        fax: str = pydantic.Field("", deprecated=True)

    assert DETAILS_LABEL in NewJob("q", Contact()).body()["labels"]


@pytest.mark.parametrize("labels", [None, {"a": "b"}, {"z": "b"}])
async def test_an_idempotency_key_compares_only_the_json_of_such_payloads(node, labels):
    async def create_alone(payload):
        return await node.client.jobs.create("q", payload, labels=labels, idempotency_key="alone")

    async def create_in_list(payload):
        return (await node.client.jobs.create_many([NewJob("q", payload, labels=labels, idempotency_key="listed")] * 2))[1]

    async def run(payload):
        return await node.client.schedules.run("s", payload=payload, idempotency_key="run")

    await node.client.schedules.put("s", "q")
    payloads = [RENAME, RENAME, RENAME.model_dump(), Patch.model_validate_json(RENAME.model_dump_json()), Patch(name="x", phone=None)]
    for send in (create_alone, create_in_list, run):
        assert len({(await send(payload)).job_id for payload in payloads}) == 1
        with pytest.raises((IdempotencyKeyReused, BatchFailed)):
            await send(Patch(name="y"))


async def test_details_give_way_to_a_full_set_of_labels(node):
    client, full = node.client, {f"label-{index}": "x" for index in range(LABELS_MAX)}
    for before, change in (({"payload": RENAME}, {"labels": full}), ({"labels": full}, {"payload": RENAME})):
        job = await client.jobs.create("q", **before)
        await client.schedules.put("s", "q", **before)
        assert (await client.jobs.set(job.job_id, **change)).labels == (await client.schedules.set("s", **change)).labels == full


async def test_an_unknown_field_with_a_zone_is_ignored_although_the_type_has_such_a_property(node):
    @dataclass
    class Moment:
        start: datetime

        @property
        def end(self) -> datetime:
            return self.start

    await node.client.jobs.create("q", {"start": NINE, "end": NINE})
    assert observed((await received(node, Moment)).start) == observed(NINE)


async def test_a_time_stays_in_the_zone_to_which_the_handlers_type_converts_it(node):
    class InUtc(pydantic.BaseModel):
        at: Annotated[datetime, pydantic.AfterValidator(lambda at: at.astimezone(UTC))]

    await node.client.jobs.create("q", {"at": NINE})
    assert (await received(node, InUtc)).at.isoformat() == "2027-03-27T08:00:00+00:00"


async def test_a_time_keeps_its_offset_if_the_worker_lacks_its_zone(node):
    with files("tzdata.zoneinfo").joinpath("Europe/Berlin").open("rb") as rules:
        await node.client.jobs.create("q", [NINE.replace(tzinfo=ZoneInfo.from_file(rules, key="Europe/Newer"))])
    assert (await received(node, list[datetime]))[0].isoformat() == NINE.isoformat()
