"""Automatic keys follow the place that a node names."""

from __future__ import annotations

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from wheelsched.client import Backoff, Client, NewJob, places
from wheelsched.client import transport as transport_module
from wheelsched.client.transport import Request, Transport
from wheelsched.core.limits import RETRY_KEY_PREFIX
from wheelsched.core.placed_keys import PLACE_HEADER, PLACE_IN_KEY, format_place, is_placed
from wheelsched.core.urls import NodeEndpoint

A, B = "http://a.invalid", "http://b.invalid"
JOB = {"job_id": "job_1", "queue": "mail", "status": "QUEUED", "fire_at": "2026-01-01T00:00:00Z"}


class Nodes(Transport):
    """Nodes in memory that share their jobs. Each names a new place in each response, unless it is in `placeless`."""

    def __init__(self, *urls: str) -> None:
        super().__init__(urls, timeout_s=1, retries=2, backoff=Backoff())
        self.placeless: set[str] = set()
        self.sent: list[tuple[str, list[str]]] = []
        self.created: set[str] = set()

    async def exchange(self, address: NodeEndpoint, request: Request) -> Any:
        is_batch = request.target.endswith(":batch")
        keys = [job["idempotency_key"] for job in json.loads(request.body)["jobs"]] if is_batch else [request.headers["Idempotency-Key"]]
        self.sent.append((address.url, keys))
        self.created.update(keys)
        headers = {} if address.url in self.placeless else {PLACE_HEADER: format_place(0, len(self.sent))}
        status, body = (200, {"results": [{"status": 201, "job": JOB}] * len(keys)}) if is_batch else (201, JOB)
        return status, headers, json.dumps(body).encode()

    async def pause(self, wait_s: float) -> None:
        pass

    async def close(self) -> None:
        pass

    def places_used(self) -> list[set[int | None]]:
        return [{int(key[PLACE_IN_KEY], 16) if is_placed(key) else None for key in keys} for _, keys in self.sent]


Create = Callable[[Client], object]
both_ways = pytest.mark.parametrize(
    "create",
    [lambda client: client.jobs.create("mail"), lambda client: client.jobs.create_many([NewJob("mail")], return_errors=True)[0]],
    ids=["single", "batch"],
)


@pytest.fixture(autouse=True)
def start_at_the_first_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_module, "first_index", lambda _count: 0)


@both_ways
def test_keys_use_the_latest_place_of_the_node_that_gets_them(create: Create) -> None:
    nodes = Nodes(A, B)
    client = Client(transport=nodes)
    for _ in range(2):
        for _ in range(2):
            create(client)
        nodes.leave(nodes.url)
    create(client)
    assert nodes.places_used() == [{None}, {1}, {None}, {3}, {2}]
    assert len(nodes.created) == 5 and all(key.startswith(RETRY_KEY_PREFIX) for key in nodes.created)


def test_a_long_list_changes_place_with_each_request_and_own_keys_stay() -> None:
    nodes = Nodes(A)
    Client(transport=nodes).jobs.create_many([*[NewJob("mail")] * 2_001, NewJob("mail", idempotency_key="mine")])
    assert (nodes.places_used(), nodes.sent[-1][1][-1], len(nodes.created)) == ([{None}, {1}, {2, None}], "mine", 2_002)


@pytest.mark.parametrize(("stay_s", "placeless", "visited"), [(0, set(), [A, A, B, B, B, A]), (3_600, set(), [A] * 6), (0, {A}, [A] * 6)])
def test_a_busy_producer_moves_on_after_a_while_if_its_keys_are_placed(
    monkeypatch: pytest.MonkeyPatch, stay_s: float, placeless: set[str], visited: list[str]
) -> None:
    monkeypatch.setattr(places, "STAY_JOBS", 3)
    monkeypatch.setattr(places, "STAY_S", stay_s)
    nodes = Nodes(A, B)
    nodes.placeless = placeless
    client = Client(transport=nodes)
    for _ in range(6):
        client.jobs.create("mail")
    assert [url for url, _ in nodes.sent] == visited


def test_a_place_expires_unless_a_response_names_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an idle producer's next batch would fill one group's share of a per-minute quota that was set in the meantime."""
    now_s, place = 0.0, "01a1aaefba800279"
    monkeypatch.setattr(places, "time", SimpleNamespace(monotonic=lambda: now_s))
    known = places.Places()
    for _ in range(2):
        known.note("node", "POST", "/v1/jobs", place)
        now_s += 59
        assert known.of("node") == place
    now_s += 1
    assert known.of("node") == ""
