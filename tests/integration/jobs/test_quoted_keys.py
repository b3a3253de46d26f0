"""An Idempotency-Key in quotes is the same key as without them, and a key that format 1 stored with its quotes still replays."""

from __future__ import annotations

import pytest

from tests.harness.serving import serving
from wheelsched.api.codec import idempotency

TEMPLATE = {"every_s": 600, "job_template": {"queue": "mail"}}
CREATES = {"/v1/jobs": {"queue": "mail"}, "/v1/schedules": {"name": "new", **TEMPLATE}, "/v1/schedules/old/runs": {}}


@pytest.mark.parametrize("path", CREATES)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param((2, "abc"), (2, '"abc"'), id="bare then quoted"),
        pytest.param((2, r'"a\"b\\c"'), (2, r'a"b\c'), id="quoted with escapes then bare"),
        pytest.param((1, '"abc"'), (1, '"abc"'), id="format 1"),
        pytest.param((1, '"abc"'), (2, '"abc"'), id="across the upgrade"),
    ],
)
async def test_the_second_request_replays_the_first(monkeypatch, path, first, second):
    answers = []
    async with serving() as api:
        await api.call("PUT", "/v1/schedules/old", TEMPLATE)
        for cluster_format, key in (first, second):
            monkeypatch.setattr(idempotency, "_cluster_format", lambda _, value=cluster_format: value)
            answers.append(await api.call("POST", path, CREATES[path], Idempotency_Key=key))
    assert [answer.status for answer in answers] == [201, 200]
    assert answers[0].headers["location"] == answers[1].headers["location"]


async def test_format_1_keeps_the_quotes_as_its_release_does(monkeypatch):
    monkeypatch.setattr(idempotency, "_cluster_format", lambda _: 1)
    async with serving() as api:
        created = await api.call("POST", "/v1/jobs", {"queue": "mail"}, Idempotency_Key='"abc"')
        batch = await api.call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "idempotency_key": '"abc"'}]})
    assert [(result["status"], result["job"]["job_id"]) for result in batch.json["results"]] == [(200, created.json["job_id"])]
