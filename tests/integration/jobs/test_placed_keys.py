"""Responses to creates offer a place, and keys made from it keep their jobs together without changing what a key guarantees."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.http import call, call_with_headers, open_api
from tests.harness.node import open_test_node
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.core.errors import IdempotencyKeyReused, InvalidRequest, NotFound
from wheelsched.core.ids import group_of, key_digest, parse_job_id, partition_of
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.core.placed_keys import PLACE_HEADER, format_place
from wheelsched.node import Node

pytestmark = pytest.mark.virtual_time

JOB = {"queue": "mail"}
FLOW = {"queue": "flows", "tasks": {"load": {"queue": "mail"}}}
PLACE = format_place(0, 633)


@pytest.fixture(autouse=True)
def jobs_in_all_groups() -> None:
    """Override the fixture of `conftest.py`, so that places change as often as in production."""


def key(place: str, tail: object = "a") -> str:
    return f"wheelsched-retry:{place} {tail}"


def id_of(job: dict[str, Any]) -> bytes:
    job_id = parse_job_id(job["job_id"])
    assert job_id is not None
    return job_id


async def place_after(node: Node, path: str, body: Any, **headers: str) -> str | None:
    return (await call_with_headers(node, "POST", path, body, **headers))[1].get(PLACE_HEADER)


async def offered_groups(node: Node, count: int) -> list[int]:
    """Return the group of the place that follows each of `count` batches, each of which uses a place up."""
    places = [await place_after(node, "/v1/jobs:batch", {"jobs": [JOB] * 65}) for _ in range(count)]
    return [group_of(bytes(8) + bytes.fromhex(place or ""), node.group_count) for place in places]


async def test_every_kind_of_create_offers_a_place() -> None:
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        for body in (JOB, JOB, FLOW, JOB | {"job_key": "k", "on_conflict": "keep"}, JOB | {"job_key": "k", "on_conflict": "keep"}):
            assert await place_after(node, "/v1/jobs", body)
            assert await place_after(node, "/v1/jobs:batch", {"jobs": [body, JOB]})
        assert await place_after(node, "/v1/jobs:batch", {"jobs": [{"queue": 1}]})
        for _ in range(2):
            assert await place_after(node, "/v1/jobs", JOB, Idempotency_Key=key(PLACE))


@pytest.mark.slow
async def test_a_place_lasts_for_one_full_entry() -> None:
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        places = [await place_after(node, "/v1/jobs", JOB) for _ in range(2 * ENTRY_COMMANDS_MAX)]
        assert [places.count(place) for place in dict.fromkeys(places)] == [ENTRY_COMMANDS_MAX] * 2


async def test_no_place_is_offered_under_a_limit_per_minute() -> None:
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        await call(node, "PUT", "/v1/tenants/default", {"max_due_per_minute": 20_000})
        assert await place_after(node, "/v1/jobs", JOB) is None
        assert await place_after(node, "/v1/jobs:batch", {"jobs": [JOB]}) is None


@pytest.mark.parametrize("is_compiled", [True, False], ids=["compiled", "plain"])
async def test_a_placed_key_is_one_short_lived_key_in_a_header_in_quotes_and_in_a_batch(
    is_compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_compiled:
        monkeypatch.setattr("wheelsched.api.codec.fast_path.BATCHES", None)
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        await call(node, "PUT", "/v1/queues/mail", {"retention_s": 60})
        (result,) = (await call(node, "POST", "/v1/jobs:batch", {"jobs": [JOB | {"idempotency_key": key(PLACE)}]}))["results"]
        job_id = id_of(result["job"])
        assert partition_of(job_id) == 633
        for header in (key(PLACE), f'"{key(PLACE)}"'):
            assert id_of(await call(node, "POST", "/v1/jobs", JOB, Idempotency_Key=header)) == job_id
        with pytest.raises(IdempotencyKeyReused):
            await call(node, "POST", "/v1/jobs", FLOW, Idempotency_Key=key(PLACE))
        await test_node.complete(*await test_node.claim("mail"))
        await test_node.advance(s=16 * 60)
        with pytest.raises(NotFound):
            await call(node, "GET", f"/v1/jobs/{result['job']['job_id']}")


async def test_a_flow_follows_its_place_and_a_job_with_a_job_key_does_not() -> None:
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        flow = await call(node, "POST", "/v1/jobs", FLOW, Idempotency_Key=key(PLACE, "flow"))
        assert partition_of(id_of(flow)) == partition_of(id_of(flow["tasks"]["load"])) == 633
        first, again = [await call(node, "POST", "/v1/jobs", JOB | {"job_key": "k"}, Idempotency_Key=key(PLACE)) for _ in range(2)]
        assert id_of(first) == id_of(again)
        assert partition_of(id_of(first)) == partition_of(key_digest("default", "mail", "k")) != 633


@pytest.mark.parametrize("bad", [key(PLACE[1:]), key(PLACE, "a b"), key(PLACE, "x" * 129), key("g" * 16)])
async def test_a_malformed_placed_key_is_rejected_with_the_right_form(bad: str) -> None:
    async with open_test_node() as test_node:
        open_api(node := test_node.node)
        with pytest.raises(InvalidRequest, match="is not a placed key"):
            await call(node, "POST", "/v1/jobs", JOB, Idempotency_Key=bad)
        (result,) = (await call(node, "POST", "/v1/jobs:batch", {"jobs": [JOB | {"idempotency_key": bad}]}))["results"]
        assert result["status"] == 400


async def test_a_retry_makes_one_job_at_any_node_and_after_a_change_of_leader() -> None:
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        first = cluster.leader_of(0)
        assert first is not None
        place = await place_after(cluster.face(first), "/v1/jobs", {"queue": "other"})
        assert place is not None
        job_ids = {id_of(await cluster.call(node, "POST", "/v1/jobs", JOB, Idempotency_Key=key(place))) for node in cluster.nodes}
        assert {cluster.leader_of(group_of(job_id, 4)) for job_id in job_ids} == {first}
        await cluster.nodes[first].crash()
        await cluster.wait_led()
        job_ids |= {id_of(await cluster.call(node, "POST", "/v1/jobs", JOB, Idempotency_Key=key(place))) for node in cluster.others(first)}
        listed = (await cluster.call(cluster.others(first)[0], "GET", "/v1/jobs?queue=mail"))["jobs"]
        assert [id_of(job) for job in listed] == [*job_ids]


@pytest.mark.slow
async def test_a_node_offers_each_of_its_own_groups_in_turn() -> None:
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        for node in map(cluster.face, cluster.nodes):
            assert set(await offered_groups(node, 4)) == set(node.dispatcher.led or range(4))


@pytest.mark.slow
async def test_a_node_offers_all_groups_if_some_nodes_do_not_store_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3", "n4") as cluster:
        node = next(node for node in cluster.nodes.values() if 0 < len(node.dispatcher.led) < 4)
        assert set(await offered_groups(node, 4)) == set(range(4))
