"""`follow` reports its cursor, also while no event matches."""

from __future__ import annotations

import asyncio

import pytest

from wheelsched.client import Client
from wheelsched.core.errors import CursorExpired
from wheelsched.testing import open_test_node


class Enough(Exception):
    pass


async def test_a_reader_of_a_quiet_queue_can_resume_after_its_last_event_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.client.aio.FOLLOW_WAIT_S", 0.0)
    async with open_test_node() as node:
        client, seen, saved = node.client, [], []
        first = await client.jobs.create("quiet", delay_s=30 * 86_400)

        async def save(cursor: str) -> None:
            assert seen == [first.job_id], "the cursor was reported before its events were handled"
            saved.append(cursor)
            if len(saved) == 12:
                raise Enough
            await client.jobs.create("busy", delay_s=30 * 86_400)
            await node.advance(s=6 * 3600)

        with pytest.raises(Enough):
            async for event in client.follow(queues=["quiet"], on_cursor=save):
                seen.append(event.subject)
        with pytest.raises(CursorExpired):
            await client.events.list(cursor=saved[0], queues=["quiet"])
        second = await client.jobs.create("quiet")
        assert (await anext(client.follow(cursor=saved[-1], queues=["quiet"]))).subject == second.job_id


async def test_the_blocking_client_reports_an_empty_page() -> None:
    def stop(cursor: str) -> None:
        raise Enough(cursor)

    def read(url: str) -> None:
        with Client(url) as client, pytest.raises(Enough) as raised:
            next(client.follow(on_cursor=stop))
        assert raised.value.args == (client.cursor,) and client.cursor

    async with open_test_node(serve=True) as node:
        await asyncio.to_thread(read, node.url)
