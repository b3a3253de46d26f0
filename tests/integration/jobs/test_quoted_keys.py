"""An Idempotency-Key in quotes is the same key as without them, and a key that format 1 stored with its quotes still replays."""

from __future__ import annotations

import json

import pytest

from tests.harness.callers import Callers
from tests.harness.serving import serving
from tests.harness.upgraded_node import upgraded_node

TEMPLATE = {"every_s": 600, "job_template": {"queue": "mail"}}
CREATES = {"/v1/jobs": {"queue": "mail"}, "/v1/schedules": {"name": "new", **TEMPLATE}, "/v1/schedules/old/runs": {}}


@pytest.mark.parametrize("path", CREATES)
@pytest.mark.parametrize("keys", [("abc", '"abc"'), (r'"a\"b\\c"', r'a"b\c')], ids=["bare then quoted", "quoted with escapes then bare"])
async def test_the_second_request_replays_the_first(path, keys):
    async with serving() as api:
        await api.call("PUT", "/v1/schedules/old", TEMPLATE)
        answers = [await api.call("POST", path, CREATES[path], Idempotency_Key=key) for key in keys]
    assert [answer.status for answer in answers] == [201, 200]
    assert answers[0].headers["location"] == answers[1].headers["location"]


@pytest.mark.slow
async def test_a_key_that_format_1_stored_with_its_quotes_still_replays():
    async with upgraded_node(1, create_with_quotes, TEMPLATE, CREATES) as (node, created):
        api = Callers(node)
        for path, body in CREATES.items():
            again = await api.call("POST", path, body, Idempotency_Key=f'"{path}"')
            assert (again.status, again.json.get("job_id")) == (200, created[path].get("job_id")), path


async def create_with_quotes(node, template, creates):
    await node.client.request("PUT", "/v1/schedules/old", template)
    return {
        path: json.loads(await node.client.request("POST", path, body, headers={"Idempotency-Key": f'"{path}"'}))
        for path, body in creates.items()
    }
