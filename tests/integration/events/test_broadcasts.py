"""Broadcast channels: order, cursors, losses, limits and scopes, on one node and on three."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from wheelsched.client import Client
from wheelsched.core import limits
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, PayloadTooLarge
from wheelsched.services.broadcasts import buffer
from wheelsched.testing import open_test_node

virtual = pytest.mark.virtual_time


def seen(page):
    return [(message.channel, message.payload) for message in page.messages]


async def publish(cluster, node, channel, payload, **headers):
    await cluster.call(node, "POST", "/v1/broadcasts", {"messages": [{"channel": channel, "payload": payload}]}, **headers)


async def test_a_subscriber_reads_its_channels_in_order_and_no_job_or_queue_appears():
    async with open_test_node() as node:
        broadcasts = node.client.broadcasts
        await broadcasts.publish("a", "early")
        cursor = (await broadcasts.poll(["a", "b"], from_="now")).next_cursor
        sent = [("abc"[number % 3], number) for number in range(1_200)]
        await broadcasts.publish_many(sent)
        received = []
        while (page := await broadcasts.poll(["a", "b"], cursor=cursor, limit=150)).messages:
            assert not page.missed
            received, cursor = received + seen(page), page.next_cursor
        assert received == [message for message in sent if message[0] != "c"]
        assert seen(await broadcasts.poll("a", limit=2)) == [("a", "early"), ("a", 0)]
        assert not (await node.client.queues.list()).items
        assert not (await node.client.jobs.list()).items


async def test_the_blocking_client_publishes_and_polls():
    def run(url):
        with Client(url) as client:
            client.broadcasts.publish("a", {"text": "\ud800"})
            return seen(client.broadcasts.poll("a", wait_s=30))

    async with open_test_node(serve=True) as node:
        assert await asyncio.to_thread(run, node.url) == [("a", {"text": "\ud800"})]


async def test_a_flood_is_reported_only_to_the_subscribers_that_lost_messages(monkeypatch):
    monkeypatch.setattr(limits, "BROADCAST_TENANT_BYTES_MAX", 10 * (buffer.MESSAGE_OVERHEAD_BYTES + 2))
    async with open_test_node() as node:
        broadcasts = node.client.broadcasts
        cursor = (await broadcasts.poll("quiet")).next_cursor
        await broadcasts.publish_many([("displaced", 0), *(("flood", number) for number in range(50))])
        page = await broadcasts.poll("flood", cursor=cursor)
        assert page.missed
        assert [message.payload for message in page.messages] == list(range(40, 50))
        assert not (await broadcasts.poll("flood", cursor=page.next_cursor)).missed
        assert (await broadcasts.poll("displaced", cursor=cursor)).missed
        assert not (await broadcasts.poll("quiet", cursor=cursor)).missed


def test_the_least_recently_used_channels_give_way_to_new_ones(monkeypatch):
    monkeypatch.setattr(buffer, "CHANNELS_MAX", 3)
    messages = buffer.BroadcastBuffer(1)
    messages.append([(name, b"0") for name in "abacde"], "key", 0)
    assert messages.channel_count == 3
    page = messages.read(list("abcde"), (1, 0), 10)
    assert ([name for name, _ in page.messages], page.missed) == (list("cde"), True)


@virtual
async def test_idle_channels_vanish_and_a_late_subscriber_is_told():
    async with open_test_cluster() as cluster:
        cursor = (await cluster.call(1, "GET", "/v1/broadcasts?channel=reply-0"))["next_cursor"]
        await cluster.call(1, "POST", "/v1/broadcasts", {"messages": [{"channel": f"reply-{n}", "payload": n} for n in range(100)]})
        held = cluster.face(cluster.leader_of(cluster.face(1).broadcasts.group_of("default"))).broadcasts.buffers["default"]
        assert held.channel_count == 100
        held.expire(held._messages[0].expires_at_ms)
        assert (held.channel_count, held.size_bytes) == (0, 0)
        page = await cluster.call(1, "GET", f"/v1/broadcasts?channel=reply-0&cursor={cursor}")
        assert (page["messages"], page["missed"]) == ([], True)


async def test_messages_expire_after_two_minutes():
    async with open_test_node() as node:
        await node.client.broadcasts.publish("a", 1)
        await node.advance(s=119)
        assert seen(await node.client.broadcasts.poll("a")) == [("a", 1)]
        await node.advance(s=1)
        assert seen(await node.client.broadcasts.poll("a")) == []


@pytest.mark.parametrize(
    ("messages", "error", "text"),
    [
        ([("a", 1), ("a", "x" * limits.BROADCAST_BYTES_MAX)], PayloadTooLarge, "1,048,576"),
        ([("a", 1), ("a b", 1)], InvalidRequest, "channel"),
    ],
)
async def test_a_rejected_request_publishes_nothing(messages, error, text):
    async with open_test_node() as node:
        with pytest.raises(error, match=text):
            await node.client.broadcasts.publish_many(messages)
        assert seen(await node.client.broadcasts.poll("a")) == []


async def test_a_poll_names_its_limits():
    async with open_test_node() as node:
        for channels in ([], [f"c{number}" for number in range(101)]):
            with pytest.raises(InvalidRequest, match="1 to 100"):
                await node.client.broadcasts.poll(channels)
        with pytest.raises(InvalidRequest, match="cursor"):
            await node.client.broadcasts.poll("a", cursor="nonsense")


@pytest.mark.slow
@virtual
async def test_a_message_from_any_node_wakes_the_polls_on_every_node():
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        for publisher in cluster.nodes:
            path = "/v1/broadcasts?channel=a&channel=b&from=now&wait_s=60"
            polls = [asyncio.create_task(cluster.call(node, "GET", path)) for node in cluster.nodes]
            await asyncio.sleep(0.5)
            await publish(cluster, publisher, "other", 0)
            await publish(cluster, publisher, "b", publisher)
            async with asyncio.timeout(0.2):
                assert [page["messages"] for page in await asyncio.gather(*polls)] == [[{"channel": "b", "payload": publisher}]] * 3
        assert not any(cluster.face(node).broadcasts.waiters for node in cluster.nodes)


@pytest.mark.slow
@virtual
async def test_a_failover_is_reported_and_later_messages_arrive():
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        leader = cluster.leader_of(cluster.face(1).broadcasts.group_of("default"))
        subscriber, publisher = cluster.others(leader)
        cursor = (await cluster.call(subscriber, "GET", "/v1/broadcasts?channel=a"))["next_cursor"]
        poll = asyncio.create_task(cluster.call(subscriber, "GET", f"/v1/broadcasts?channel=a&wait_s=60&cursor={cursor}"))
        await asyncio.sleep(0.5)
        cluster.isolate(leader)
        async with asyncio.timeout(10):
            assert (await poll)["missed"]
        await publish(cluster, publisher, "a", "after")
        page = await cluster.call(subscriber, "GET", f"/v1/broadcasts?channel=a&cursor={cursor}")
        assert (page["messages"], page["missed"]) == ([{"channel": "a", "payload": "after"}], True)
        assert not cluster.face(leader).broadcasts.buffers


@virtual
async def test_a_publish_whose_response_is_lost_takes_effect_once(monkeypatch):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        node = cluster.others(cluster.leader_of(cluster.face(1).broadcasts.group_of("default")))[0]
        handle, lost = cluster.network._handle, []

        async def lose_first_response(face, sender, name, payload):
            answer = await handle(face, sender, name, payload)
            if name == "publish_broadcasts" and not lost:
                lost.append(name)
                raise OutcomeUnknown("the connection was lost")
            return answer

        monkeypatch.setattr(cluster.network, "_handle", lose_first_response)
        await publish(cluster, node, "a", 1)
        for _ in range(2):
            await publish(cluster, node, "a", 2, **{"Idempotency-Key": "k"})
        assert lost
        assert [message["payload"] for message in (await cluster.call(node, "GET", "/v1/broadcasts?channel=a"))["messages"]] == [1, 2]


def to(channel, payload=0):
    return {"messages": [{"channel": channel, "payload": payload}]}


async def test_channels_belong_to_a_tenant_and_follow_a_tokens_queue_patterns(tmp_path):
    async with open_callers(tmp_path) as callers:
        worker, producer = await callers.token("work", queues=["shop*"]), await callers.token("produce")
        for token in (worker, producer):
            await callers.ok("POST", "/v1/broadcasts", to("shop.control"), token=token)
        for token, count in ((worker, 2), (producer, 2), (await callers.token("work", tenant="bolt"), 0)):
            assert len((await callers.ok("GET", "/v1/broadcasts?channel=shop.control", token=token))["messages"]) == count
        for token in (worker, await callers.token("read")):
            assert (await callers.call("POST", "/v1/broadcasts", to("other"), token=token)).status == 403
            assert (await callers.call("GET", "/v1/broadcasts?channel=shop&channel=other", token=token)).status == 403


async def test_a_full_node_drops_the_messages_of_the_tenant_that_has_the_most(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "BROADCAST_NODE_BYTES_MAX", 10 * (buffer.MESSAGE_OVERHEAD_BYTES + 1))
    async with open_callers(tmp_path) as callers:
        for tenant in ["bolt"] * 2 + ["acme"] * 20:
            await callers.ok("POST", "/v1/broadcasts", to("a"), tenant=tenant)
        pages = [await callers.ok("GET", "/v1/broadcasts?channel=a", tenant=tenant) for tenant in ("bolt", "acme")]
        assert [len(page["messages"]) for page in pages] == [2, 8]
