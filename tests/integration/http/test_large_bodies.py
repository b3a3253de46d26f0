"""A body that is too large to accept is rejected before it is decoded, on every route that takes a batch."""

from __future__ import annotations

import tracemalloc

import pytest

from tests.harness.serving import serving
from wheelsched.api.routes import ROUTES
from wheelsched.core import limits

pytestmark = pytest.mark.slow

FIELDS = ("jobs", "schedules", "heartbeats", "completions")
LARGE_ROUTES = [route for route in ROUTES if route.body is not bytes and route.body_bytes_max > limits.REQUEST_BYTES_MAX]
BATCH_ROUTES = [route for route in LARGE_ROUTES if route.path != "/v1/broadcasts"]  # that takes all of its messages or none
MANY = b",".join([b"{}"] * 700_000)
PADDING = b" " * 70_000


def body_for(route, template):
    (field,) = set(FIELDS) & set(route.body.__struct_fields__)
    queues = b'"queues":["mail"],' if route.path == "/v1/claims" else b""
    return field, b"{" + queues + template.replace(b"FIELD", field.encode()).replace(b"MANY", MANY) + b"}"


@pytest.mark.parametrize("route", BATCH_ROUTES, ids=lambda route: route.path)
@pytest.mark.parametrize(
    ("template", "status"),
    [
        (b'"FIELD":[MANY]', 413),
        (b'"FIELD":["\\ud83d",MANY]', 413),
        (b'"FIELD":[[MANY]],"FIELD":[{}]', 400),
        (b'"unknown":[MANY]', 400),
        (b'"FIELD":[{"unknown":[MANY]}]', 200),
    ],
    ids=["items", "half a pair first", "given twice", "unknown member", "one large item"],
)
async def test_a_batch_of_countless_values_is_not_decoded(route, template, status):
    field, body = body_for(route, template)
    path = route.path.replace("{queue}", "mail")
    async with serving() as api:
        await api.call("POST", path, body_for(route, b'"FIELD":[]' + PADDING)[1])  # builds the decoder
        tracemalloc.start()
        try:
            answer = await api.call("POST", path, body)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert answer.status == status, answer.body
    if status == 200:
        assert [result["status"] for result in answer.json["results"]] == [413]
    else:
        assert answer.pointers == ["/unknown" if b"unknown" in template else f"/{field}"]
    # Client and server each hold a few copies of the bytes. Decoded, they would take twenty times their size.
    assert peak_bytes < 10 * len(body)


@pytest.mark.parametrize("route", BATCH_ROUTES, ids=lambda route: route.path)
@pytest.mark.parametrize("count", [0, 1, limits.BATCH_ITEMS_MAX, limits.BATCH_ITEMS_MAX + 1])
async def test_a_large_batch_is_answered_like_a_small_one(route, count):
    _, body = body_for(route, b'"FIELD":[%b]' % b",".join([b'{"x:":"\\u003a"}'] * count))
    async with serving() as api:
        path = route.path.replace("{queue}", "mail")
        small, large = [await api.call("POST", path, body + padding, X_Request_Id="same") for padding in (b"", PADDING)]
    assert large.status == small.status
    if count > limits.BATCH_ITEMS_MAX:
        assert (large.status, large.pointers) == (413, small.pointers)
    else:
        assert large.body == small.body


async def test_a_claim_that_names_countless_queues_is_rejected_undecoded():
    async with serving() as api:
        answer = await api.call("POST", "/v1/claims", b'{"queues":[%b]}' % MANY.replace(b"{}", b'"a"'))
    assert answer.status == 413


@pytest.mark.parametrize(
    "template",
    [b'"messages":[MANY]', b'"unknown":[MANY]', b'"messages":[{"unknown":[MANY]}]', b'"messages":[{"channel":"c","payload":[MANY]}]'],
)
async def test_a_broadcast_of_countless_values_is_not_decoded(template):
    body = b"{" + template.replace(b"MANY", MANY) + b"}"
    async with serving() as api:
        await api.call("POST", "/v1/broadcasts", b'{"messages":[]' + PADDING + b"}")  # builds the decoder
        tracemalloc.start()
        try:
            answer = await api.call("POST", "/v1/broadcasts", body)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert answer.status in (400, 413), answer.body
    assert peak_bytes < 10 * len(body)
