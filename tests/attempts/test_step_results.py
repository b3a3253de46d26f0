"""A step that has run is saved whatever its result, stays saved, and never gives the handler a wrong value."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, SecretStr, field_serializer

from wheelsched.testing import perform
from wheelsched.worker import ResultUnavailable

pytestmark = pytest.mark.blocking_allowed


class Login(BaseModel):
    user: str = "ada"
    password: SecretStr


class RevealedLogin(Login):
    @field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value()


@dataclass
class Charge:
    cents: int


@dataclass
class CardCharge(Charge):
    brand: str


async def attempt_twice(result, use, kind=Any):
    """Run two attempts of a handler whose step returns `result`, and return their ends. The second must not call the step."""
    results = [result]

    def handle(job):
        value = job.step_blocking("work", results.pop, kind)
        job.save_checkpoint_blocking({"position": 1})
        return use(value)

    first = await perform(handle)
    return first, await perform(handle, checkpoint=first.job.checkpoint)


CIRCULAR = []
CIRCULAR.append(CIRCULAR)


@pytest.mark.parametrize(
    ("result", "kind", "use_kept", "use_lost"),
    [
        ([Login(password="x")], Any, lambda value: value[0]["user"], lambda value: f"Bearer {value[0]['password']}"),
        ([Login(password="x")], list[Login], lambda value: value[0].user, lambda value: f"Bearer {value[0].password.get_secret_value()}"),
        ({"user": "ada", "response": object()}, Any, lambda value: value["user"], lambda value: value["response"].status),
        (["ada", float("nan")], Any, lambda value: value[0], lambda value: value[1] + 1),
        (object(), Any, lambda _: "ada", bool),
        (CIRCULAR, Any, lambda _: "ada", len),
        ({17: "1.10"}, Any, lambda _: "ada", lambda value: value.get(17)),
        ([{"user": "ada", "prices": {17: 1}}], Any, lambda value: value[0]["user"], lambda value: 17 in value[0]["prices"]),
        (CardCharge({17: 1}, "ada"), Any, lambda value: value["brand"], lambda value: value["cents"].get(17)),
        ({"user": "ada", "logins": {17: Login(password="x")}}, Any, lambda value: value["user"], lambda value: value["logins"].get(17)),
    ],
    ids=[
        "secret",
        "typed secret",
        "object in a dictionary",
        "NaN",
        "object",
        "circular",
        "key",
        "nested key",
        "key in a record",
        "key of a secret",
    ],
)
async def test_only_the_part_of_a_result_that_was_lost_raises(result, kind, use_kept, use_lost):
    def use(value):
        with pytest.raises(ResultUnavailable):
            use_lost(value)
        assert repr(value)
        return use_kept(value)

    assert [end.result for end in await attempt_twice(result, use, kind)] == ["ada", "ada"]


@pytest.mark.parametrize("kind", [Login, Any])
async def test_a_secret_stays_unusable_in_the_result_of_an_outer_step(kind):
    def handle(job):
        login = job.step_blocking("outer", lambda: job.step_blocking("inner", lambda: Login(password="x"), kind), kind)
        return f"Bearer {login['password'] if kind is Any else login.password.get_secret_value()}"

    first = await perform(handle)
    for end in (first, await perform(handle, checkpoint=first.job.checkpoint)):
        assert end.error["type"].endswith("ResultUnavailable") and list(end.job.checkpoint["steps"]) == ["inner", "outer"]


async def test_a_secret_that_its_model_reveals_and_text_that_looks_like_a_mask_are_saved():
    ends = await attempt_twice(RevealedLogin(password="x"), lambda login: login.password.get_secret_value(), RevealedLogin)
    assert [end.result for end in (*ends, *await attempt_twice("**********", str))] == ["x", "x", "**********", "**********"]


class Change(BaseModel):
    name: str | None = None
    phone: str | None = None
    at: datetime | None = None


async def test_a_typed_result_keeps_which_fields_were_set_and_its_time_zones():
    def use(changes):
        return [sorted(changes[0].model_dump(exclude_unset=True)), str(changes[0].at.tzinfo)]

    change = Change(name="Ada", at=datetime(2027, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")))
    assert [end.result for end in await attempt_twice([change], use, list[Change])] == [[["at", "name"], "Asia/Tokyo"]] * 2


async def test_a_result_that_its_type_would_change_raises_until_the_type_is_corrected():
    for end in await attempt_twice(CardCharge(1, "visa"), repr, Charge):
        assert "does not come back unchanged as a Charge" in end.error["message"]
    corrected = await perform(lambda job: job.step_blocking("work", pytest.fail, CardCharge).brand, checkpoint=end.job.checkpoint)
    assert corrected.result == "visa"


@pytest.mark.parametrize("result", [print, map(print, "ab"), {"mails": [(letter for letter in "ab")]}], ids=["function", "map", "nested"])
async def test_a_step_that_returns_work_instead_of_doing_it_is_not_saved(result):
    end = await perform(lambda job: job.step_blocking("work", lambda: result))
    assert (end.error["type"], end.job.checkpoint) == ("CheckpointNotSaved", None)


async def test_a_checkpoint_keeps_the_saved_steps_unless_it_clears_them():
    async def handle(job):
        copy = job.checkpoint
        await job.step("mail", lambda: 2)
        await job.save_checkpoint({"position": 1})
        assert job.checkpoint == {"position": 1, "steps": {"charge": 1, "mail": 2}}
        await job.save_checkpoint({**copy, "position": 2})
        assert job.checkpoint == {"position": 2, "steps": {"charge": 1, "mail": 2}}
        for state in (3, None, {"steps": 3}):
            with pytest.raises(TypeError, match=r"this job has saved steps.* with other keys"):
                await job.save_checkpoint(state)
        await job.save_checkpoint({"steps": {}})
        await job.save_checkpoint(3)
        return job.checkpoint

    assert (await perform(handle, checkpoint={"steps": {"charge": 1}})).result == 3
