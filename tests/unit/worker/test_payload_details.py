"""What JSON does not keep of a payload travels beside it, and reaches the handler."""

from collections import deque
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tests.support.observed import observed
from tests.unit.worker.test_round_trip import Size, function_of
from tests.unit.worker.test_typed import echo_task
from wheelsched.client import Codec
from wheelsched.client.encoding import decode_json
from wheelsched.testing import open_test_node, perform
from wheelsched.worker import App, InvalidPayload
from wheelsched.worker.payloads.stored_details import DETAILS_NAME

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

SATURDAY = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Change(pydantic.BaseModel):
    name: str | None = None
    phone: str | None = None


class Batch(pydantic.BaseModel, frozen=True):
    changes: list[Change] = []
    at: datetime | None = None
    recent: deque[int] | None = None


RENAME = Change(name="Ada L.")
MIXED = [Change(**{name: "x" for name in Change.model_fields if pow(7, number, 1009) % (len(name) - 2)}) for number in range(2_000)]


async def received(app, new, edit=None):
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        (job,) = await node.client.jobs.create_many([new.replace(delay_s=1)])
        if edit is not None:
            await node.client.jobs.set(job.job_id, payload=edit)
        await node.advance(s=2)
        (ended,) = await node.work_off(app)
        return ended.job.payload


async def test_a_partial_update_stays_partial_and_other_readers_see_the_same_json():
    new = echo_task(Change, app := App()).new(RENAME)
    assert decode_json(new.payload_raw) == {"name": "Ada L.", "phone": None}
    assert (await received(app, new)).model_dump(exclude_unset=True) == {"name": "Ada L."}


async def test_a_time_keeps_its_zone_across_a_clock_change():
    ended = await perform(echo_task(datetime), SATURDAY)
    assert (ended.job.payload + timedelta(days=1)).isoformat() == "2027-03-28T09:00:00+02:00"


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Batch, Batch(changes=[RENAME, Change(), Change(phone=None)], at=SATURDAY, recent=deque([1], 5))),
        (list[Change], [RENAME] * 500),
        (list[Change], MIXED[:50]),
        (Any, {"size": (1, 2)}),
        (Size | str, "red"),
        (list[int] | set[int], {1}),
    ],
)
async def test_details_that_fit_go_in_a_label(kind, value):
    new = function_of(kind, app := App()).new(value=value)
    assert DETAILS_NAME in new.labels and DETAILS_NAME not in new.payload
    assert observed((await received(app, new)).kwargs["value"]) == observed(value)


@pytest.mark.parametrize("why", ["size", "codec", "labels"])
async def test_details_that_cannot_go_in_a_label_go_in_the_payload(why):
    app = App(codec=Codec(bytes, bytes) if why == "codec" else None)
    options = {"labels": {str(number): "" for number in range(16)}} if why == "labels" else {}
    value = Batch(changes=MIXED if why == "size" else [RENAME])
    new = echo_task(Batch, app).new(value, **options)
    assert DETAILS_NAME not in (new.labels or {})
    assert observed(await received(app, new)) == observed(value)
    with pytest.raises(InvalidPayload, match="wrap it in a dataclass or a model"):
        echo_task(list[Change], App(codec=app._producer.codec)).new(value.changes, **options)


async def test_a_payload_that_was_replaced_is_taken_as_it_is_written():
    new = echo_task(Change, app := App()).new(RENAME)
    assert (await received(app, new, edit={"name": "Ada L.", "phone": "1"})).model_fields_set == {"name", "phone"}


async def test_details_outlast_a_hook_that_adds_to_the_payload():
    task = echo_task(Change, app := App())
    app.on_enqueue(lambda new: new.replace(payload={**decode_json(new.payload_raw), "trace": "1"}))
    assert (await received(app, task.new(RENAME))).model_fields_set == {"name"}


async def test_the_undeclared_parts_of_a_steps_result_are_still_plain_json():
    async def handler(job):
        return await job.step("look up", lambda: {7: Decimal("1.10"), "at": SATURDAY.date()}, dict)

    assert (await perform(handler)).result == {"7": "1.10", "at": "2027-03-27"}


def test_eager_mode_keeps_the_details():
    app, seen = App(eager=True), []

    @app.function
    def update(change: Change) -> None:
        seen.append(change.model_fields_set)

    update.delay(RENAME)
    assert seen == [{"name"}]


@pytest.mark.parametrize("kind", [dict, Any, object, dict[str, Any] | None])
def test_an_annotation_does_not_remove_the_check_of_an_argument(kind):
    with pytest.raises(InvalidPayload, match=r"argument 'value': .*declare its type"):
        function_of(kind, App()).new({7: Decimal("1.10")})
