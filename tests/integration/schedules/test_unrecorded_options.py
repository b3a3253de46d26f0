"""Repeating the `PUT` of a schedule from before format 8, whose template does not record which options it was given."""

import json

import pytest
from msgspec.structs import replace

from wheelsched.api.codec import job_spec
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

GIVEN = {"retry": {"max_attempts": 3}, "timeout_s": 600}


@pytest.fixture
async def client():
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        yield node.client


async def put(client, options):
    body = {"cron": "0 3 1 * *", "job_template": {"queue": "billing", "payload": "usual", **options}}
    return json.loads(await client.request("PUT", "/v1/schedules/monthly", body=json.dumps(body).encode()))


async def put_as_format_7(client, options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job_spec, "for_queue", lambda parsed, *_: job_spec.parsed_spec(replace(parsed.spec, defaulted=0)))
        await put(client, options)


@pytest.mark.parametrize(
    "options",
    [GIVEN, {"tasks": {"charge": GIVEN}}, {"target": {"type": "http", "url": "https://example.org/bill"}, "retry": {"max_attempts": 6}}],
    ids=["job", "flow", "callback"],
)
async def test_an_identical_put_keeps_the_version_and_an_edit_of_the_upcoming_run(client, options):
    await put_as_format_7(client, options)
    (run,) = await client.jobs.list(queue="billing")
    await client.jobs.set(run.job_id, payload="edited")
    assert (await put(client, options))["version"] == 1
    assert (await client.jobs.get(run.job_id)).payload == "edited"
    assert (await put(client, options | {"labels": {"team": "a"}}))["version"] == 2


@pytest.mark.parametrize(
    "options",
    [
        {"retry": GIVEN["retry"]},
        {"timeout_s": 600},
        GIVEN | {"retry": {"max_attempts": 6}},
        GIVEN | {"timeout_s": 3_600},
        {"tasks": {"charge": GIVEN, "notify": {}}},
    ],
    ids=["no timeout", "no policy", "default attempts", "default timeout", "a task without options"],
)
async def test_the_first_put_makes_a_new_version_if_the_record_changes_which_options_apply(client, options):
    await put_as_format_7(client, options)
    assert [(await put(client, options))["version"] for _ in range(2)] == [2, 2]
