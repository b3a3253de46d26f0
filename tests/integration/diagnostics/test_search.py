"""Searching by payload and error: its bounds, its cost, and what it must not reveal."""

import pytest

from tests.harness.callers import open_callers
from tests.support.threaded_servers import http_server
from wheelsched.client import Client
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.services.jobs import service as job_service
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


async def test_a_search_is_bounded_and_says_how_far_it_looked(monkeypatch):
    monkeypatch.setattr(job_service, "SCANNED_MAX", 5)
    async with open_test_node() as node:
        jobs = node.client.jobs
        made = await jobs.create_many([{"queue": "mail", "payload": [number], "delay_s": number} for number in range(400)])
        await jobs.create("mail", ["399", "x" * 100_000])  # a blob
        pages = [await jobs.list(payload="399", limit=2)]
        while pages[-1].next_cursor:
            pages.append(await jobs.list(payload="399", limit=2, cursor=pages[-1].next_cursor))
        assert [job.job_id for page in pages for job in page] == [made[399].job_id]
        assert not pages[0].items and made[0].fire_at < pages[0].search.reached < pages[1].search.reached
        assert pages[-1].search.detail == "Searched all jobs that match the other filters. Blobs and encoded payloads were not searched."
        assert (await jobs.list()).search is None
        with pytest.raises(InvalidRequest, match="different list or filter"):
            await jobs.list(payload="398", cursor=pages[0].next_cursor)


async def test_children_recent_jobs_and_text_bodies_are_searched_too():
    async with open_test_node() as node:
        jobs = node.client.jobs
        parent = await jobs.create("mail", wait_for_children=True)
        child, _ = [await jobs.create("mail", name, parent=parent.job_id) for name in ("ada", "bob")]
        call = await jobs.create("hooks", delay_s=60, target={"type": "http", "url": "https://example.com/ada", "body": "to=Zoë&x=1"})
        for options in ({"parent": parent.job_id}, {"order": "activity"}):
            assert [job.job_id for job in await jobs.list(payload="ada", **options)] == [child.job_id]
        assert [job.job_id for job in await jobs.list(payload="ZOË")] == [call.job_id]


async def test_an_empty_or_long_text_is_rejected_without_being_quoted():
    async with open_test_node() as node:
        await node.client.jobs.create("mail", "secret")
        for wanted in ({name: text} for name in ("payload", "error") for text in ("", " ", "secret" * 34)):
            for request in (node.client.jobs.list(**wanted), node.client.jobs.change_many("cancel", queue="mail", **wanted)):
                with pytest.raises(InvalidRequest, match="omit the filter") as caught:
                    await request
                assert "secret" not in str(caught.value)
        with pytest.raises(InvalidRequest, match="filter is empty"):
            await node.client.jobs.change_many("cancel", upcoming_runs=False)
        with pytest.raises(TypeError, match="has no option error"):
            await node.client.dead_letters.discard("mail", "all", error="timeout")


def test_a_failed_search_keeps_its_text_out_of_the_error():
    proxy = http_server("127.0.0.1", lambda _: b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n")
    with proxy as server, Client(server.url, retries=0) as client, pytest.raises(WheelschedError, match="payload=hidden&error=hidden"):
        client.jobs.list(payload="ada", error="bob")


async def test_the_first_page_of_a_common_task_scans_little_more_than_it_needs(monkeypatch):
    fetched, first = [], job_service.JobScanner.first
    monkeypatch.setattr(job_service.JobScanner, "first", lambda *args: fetched.append(args[4]) or first(*args))
    async with open_test_node() as node:
        await node.client.jobs.create_many([{"queue": "mail", "labels": {"task": f"t{number % 40}"}} for number in range(2_400)])
        assert len(await node.client.jobs.list(labels={"task": "t3"}, limit=50)) == 50
        assert sum(fetched) < 1_500


async def test_hidden_content_affects_no_match_count_or_cursor(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(job_service, "SCANNED_MAX", 3)
    async with open_callers(tmp_path) as callers:
        reader, operator = await callers.token("read"), await callers.token("read", "operate", "produce", "work")

        async def call(*request, token=operator):
            return await callers.ok(*request, token=token)

        async def pages(query, token):
            found, cursor = [], ""
            while cursor is not None:
                page = await call("GET", f"/v1/jobs?limit=1&{query}{cursor}", token=token)
                # The cursor ends with a checksum of the filter.
                found.append((len(page["jobs"]), (page["next_cursor"] or "")[:-12], page.get("search")))
                cursor = page["next_cursor"] and f"&cursor={page['next_cursor']}"
            return found

        await call("PUT", "/v1/queues/vault", {"private": True})
        flow = {"queue": "vault", "payload": "hunter2", "tasks": {"step": {"queue": "open"}}}
        await call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "vault", "payload": "hunter2"}, flow] * 10})
        await call("POST", "/v1/jobs", {"queue": "open", "payload": "public"})
        for number, job in enumerate((await call("POST", "/v1/queues/vault:claim", {"max": 10}))["jobs"]):
            failure = {"outcome": "fatal_failure", "error": f"hunter2 got HTTP 40{number % 2}"}
            await call("POST", f"/v1/attempts/{job['lease_token']}:complete", failure)
        group = (await call("GET", "/v1/dead-letters"))["groups"][0]["error_group"]
        guesses = [
            ("payload=", "hunter2", 30),
            ("queue=open&payload=", "hunter2", 10),
            ("error=", "hunter2", 10),
            ("error_group=", group, 5),
        ]
        for query, right, count in guesses:
            assert await pages(query + right, reader) == await pages(query + "wrong", reader)
            assert sum(page[0] for page in await pages(query + right, operator)) == count
        assert sum(page[0] for page in await pages("payload=public", reader)) == 1

        (hidden,) = (await call("GET", "/v1/dead-letters", token=reader))["groups"]
        assert (hidden["error"], hidden["jobs"]) == (None, 10)
        assert sum(page[0] for page in await pages(f"status=DEAD&error_group={hidden['error_group']}", reader)) == 10

        producer, blind = await callers.token("produce"), await callers.token("operate")
        for token in (reader, producer, blind, await callers.token("operate", "read", queues=["open"])):
            body = {"filter": {"job_key": "k", "payload": "hunter2"}}
            assert (await callers.call("POST", "/v1/jobs:cancel", body, token=token)).status == 403
        body = {"filter": {"job_key": "k"}, "dry_run": True, "preview": True}
        assert "preview" not in await call("POST", "/v1/jobs:cancel", body, token=producer)

        await call("POST", "/v1/queues/vault/dead-letters:discard", {"all": True, "error_contains": "hunter2", "limit": 1})
        assert (await call("POST", "/v1/jobs:discard", {"filter": {"payload": "hunter2", "error": "hunter2"}}))["changed"] == 9
        audit = str(await callers.ok("GET", "/v1/audit", tenant="acme"))
        assert '{"error":"hidden","payload":"hidden"}' in audit and "hunter2" not in audit + str(capsys.readouterr())
