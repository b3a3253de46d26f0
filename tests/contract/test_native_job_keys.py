"""A create with a job key gives the same command and response in compiled code as in plain Python."""

from __future__ import annotations

import json

import pytest
from multidict import CIMultiDict

from tests.harness.http import Body
from tests.harness.node import open_test_node
from tests.integration.jobs.test_batches import VALUES
from wheelsched.api import Api
from wheelsched.api.codec import fast_path
from wheelsched.core.limits import JOB_KEY_LENGTH_MAX

KEYS = ["a", "order 7/~", "", 'a"b', "a\\b", "é", "\x7f", "\n", "x" * JOB_KEY_LENGTH_MAX, "x" * (JOB_KEY_LENGTH_MAX + 1)]
EXTRAS = ["", ',"labels":{"task":"t"},"delay_s":5', ',"on_conflict":"replace"', ',"job_key":"b"', ',"idempotency_key":"i"']


async def responses() -> list[object]:
    values = [*(json.dumps(key, ensure_ascii=False) for key in KEYS), *VALUES]
    bodies = [f'{{"queue":"q","job_key":{value}{extra}}}'.encode() for value in values for extra in EXTRAS]
    found: list[object] = []
    async with open_test_node() as node:
        api = Api(node.node)
        for number, body in [*enumerate(bodies)] * 2:
            response, request_id = await api.handle("POST", "/v1/jobs", CIMultiDict({"Idempotency-Key": f"k{number}"}), Body(body))
            headers = [header for header in response.headers if not header.startswith(b"Wheelsched-Place")]
            found.append((response.status, headers, response.body.replace(request_id.encode(), b"")))
        items = [b'%b,"idempotency_key":"wheelsched-retry:k%d"}' % (body[:-1], number) for number, body in enumerate(bodies)]
        for item in items[: len(KEYS) * len(EXTRAS)] * 2:
            response, request_id = await api.handle("POST", "/v1/jobs:batch", CIMultiDict(), Body(b'{"jobs":[%b],"spread_s":9}' % item))
            found.append((response.status, response.body.replace(request_id.encode(), b"")))
    return found


@pytest.mark.slow
async def test_responses_are_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    compiled = await responses()
    monkeypatch.setattr(fast_path, "BATCHES", None)
    assert compiled == await responses()
