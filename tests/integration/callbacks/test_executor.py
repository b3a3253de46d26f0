"""The executor and its node: claims, leases, reports, and how it ends."""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import pkgutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from tests.harness.node import make_settings
from tests.support.receivers import OK, FakeNode, Receiver, a_callback, answer
from wheelsched import __version__
from wheelsched.api import ExecutorProcessPool
from wheelsched.client import AsyncClient
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.executor import ClaimedCallback, ExecutorStartupMessage
from wheelsched.executor.connections import handshake_backlog
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.node_client import ParentNodeHttpTransport
from wheelsched.executor.runner import Executor
from wheelsched.executor.sender import CallbackSender
from wheelsched.node.build import open_alone
from wheelsched.services.callbacks.supervisor import SILENT_CHECKS_MAX, ExecutorSupervisor
from wheelsched.store.memory import MemoryStore


def settings(node: FakeNode, **changes: Any) -> ExecutorStartupMessage:
    return ExecutorStartupMessage(
        **{
            "socket": node.socket,
            "node": "n1",
            "max_concurrency": 1_000,
            "allow_networks": ("127.0.0.0/8",),
            "drain_s": 3,
            "version": __version__,
        }
        | changes
    )


@asynccontextmanager
async def executing(node: FakeNode, **changes: Any) -> AsyncIterator[Executor]:
    """An executor in this loop; it has ended when the block has."""
    caller = CallbackSender(allowed=networks(["127.0.0.0/8"]), hosts=CallbackHostSecretCache(""), names=DnsResolver(threads=2))
    executor = Executor(settings(node, **changes), AsyncClient(transport=ParentNodeHttpTransport(node.socket)), caller)
    async with asyncio.timeout(20), asyncio.TaskGroup() as running:
        running.create_task(executor.run())
        try:
            yield executor
        finally:
            executor.stop()


async def silence(_writer: asyncio.StreamWriter) -> None:
    await asyncio.get_running_loop().create_future()


@pytest.mark.slow
async def test_callbacks_are_claimed_called_and_reported(tmp_path: Path) -> None:
    async with FakeNode(tmp_path) as node, Receiver([answer(200, b"yes"), answer(503, Retry_After="5")]) as receiver, executing(node):
        await node.give(a_callback(receiver.url, number=1))
        await node.until(lambda: len(node.ends) == 1)
        await node.give(a_callback(receiver.url, number=2))
        await node.until(lambda: len(node.ends) == 2)
    first, second = node.ends.values()
    assert first == {
        "outcome": "succeeded",
        "http_status": 200,
        "endpoint": "success",
        "result": {"http_status": 200, "content_type": None, "body": "yes"},
    }
    assert 5 <= second.pop("retry_after_s") <= 5.5
    assert second == {
        "outcome": "retryable_failure",
        "http_status": 503,
        "endpoint": "busy",
        "error": {"type": "http-status", "message": "the server returned 503", "http_status": 503},
    }
    assert node.claims[0] == {"max": 250, "wait_s": 1.0, "worker": "executor.n1", "claim_id": node.claims[0]["claim_id"]}


@pytest.mark.slow
async def test_no_more_is_claimed_than_there_is_room_for(tmp_path: Path) -> None:
    held: list[asyncio.StreamWriter] = []

    async def hold(writer: asyncio.StreamWriter) -> None:
        async with node.changed:
            held.append(writer)
            node.changed.notify_all()

    async with FakeNode(tmp_path) as node, Receiver([hold]) as receiver, executing(node, max_concurrency=3):
        await node.give(*(a_callback(receiver.url, number=number) for number in range(7)))
        for done in (0, 3):
            await node.until(lambda done=done: len(held) == done + 3)  # type: ignore[misc]
            for writer in held[done:]:
                writer.write(OK)
            await node.until(lambda done=done: len(node.ends) == done + 3)  # type: ignore[misc]
        await node.until(lambda: len(held) == 7)
        held[-1].write(OK)
    assert len(node.ends) == 7 and max(claim["max"] for claim in node.claims) == 3


@pytest.mark.slow
async def test_flexible_jobs_stay_on_the_node_while_many_handshakes_are_under_way(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake_backlog, "COUNTED_S", 60)
    count = handshake_backlog.TENANTS_MAX
    async with FakeNode(tmp_path) as node, executing(node):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            url = f"https://127.0.0.1:{silent.getsockname()[1]}/"
            await node.give(*(a_callback(url, number=number, tenant=f"t{number}", may_wait=True) for number in range(count)))
            await node.until(lambda: any("precise_only" in claim for claim in node.claims))
        await node.until(lambda: len(node.ends) == count and "precise_only" not in node.claims[-1])


@pytest.mark.slow
async def test_a_node_that_refuses_for_a_while_is_asked_again(tmp_path: Path) -> None:
    async with FakeNode(tmp_path) as node, Receiver() as receiver:
        node.unavailable = 3
        async with executing(node):
            await node.give(a_callback(receiver.url))
            await node.until(lambda: len(node.ends) == 1)


@pytest.mark.slow
async def test_leases_are_kept_and_a_call_whose_lease_is_lost_is_broken_off(tmp_path: Path) -> None:
    async with FakeNode(tmp_path) as node, Receiver([silence]) as receiver, executing(node, max_concurrency=1):
        job = a_callback(receiver.url, timeout_s=600, lease_expires_at=format_instant(int(time.time() * 1000) + 1_000))
        await node.give(job)
        await node.until(lambda: len(node.beats) == 2)
        node.stale.add(job.lease_token)
        receiver.replies = [OK]
        await node.give(a_callback(receiver.url, number=2))
        await node.until(lambda: len(node.ends) == 1)
    assert job.lease_token not in node.ends


@pytest.mark.slow
async def test_at_shutdown_calls_may_finish_and_an_aborted_one_uses_its_attempt(tmp_path: Path) -> None:
    begun: list[asyncio.StreamWriter] = []

    async def hold(writer: asyncio.StreamWriter) -> None:
        async with node.changed:
            begun.append(writer)
            node.changed.notify_all()

    async with FakeNode(tmp_path) as node, Receiver([hold]) as receiver:
        first, second, late = (a_callback(receiver.url, number=number) for number in range(3))
        async with executing(node, drain_s=0.3) as executor:
            await node.give(first)
            await node.until(lambda: len(begun) == 1)
            await node.give(second)
            await node.until(lambda: len(begun) == 2)
            begun[0].write(OK)
            await node.until(lambda: bool(node.ends))
            executor.stop()
            await node.give(late)
        assert [end["outcome"] for end in node.ends.values()] == ["succeeded", "retryable_failure"]
        assert node.ends[second.lease_token]["error"]["type"] == "aborted"
        assert {*node.released} <= {late.lease_token}
        assert len(receiver.received) == 2, "a job that is claimed after the stop is not sent"


@pytest.mark.slow
@pytest.mark.parametrize(("grace_s", "outcome"), [(0, "cancelled"), (600, "succeeded")])
async def test_a_cancelled_call_may_finish_within_its_grace_and_is_then_closed(tmp_path: Path, monkeypatch, grace_s, outcome) -> None:
    monkeypatch.setattr("wheelsched.executor.runner.CANCEL_GRACE_S", grace_s)
    monkeypatch.setattr("wheelsched.executor.runner._BEAT_INTERVAL_S_MAX", 0)
    closed = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"}")
        node.cancelled.add(job.lease_token)
        if grace_s:
            beats = len(node.beats)
            await node.until(lambda: len(node.beats) > beats + 1)
            writer.write(answer(200, Connection="close"))
        await reader.read()
        writer.close()
        closed.set()

    async with FakeNode(tmp_path) as node, await asyncio.start_server(serve, "127.0.0.1") as server, executing(node):
        await node.give(job := a_callback(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", timeout_s=3_600))
        await node.until(lambda: bool(node.ends))
        await closed.wait()
    assert node.ends[job.lease_token]["outcome"] == outcome


@pytest.mark.slow
async def test_a_batch_is_sent_byte_for_byte_and_its_report_has_the_status_and_retry_after(tmp_path: Path) -> None:
    body = b'[{"error": "cannot open caf\\udce9.txt"}]'
    async with FakeNode(tmp_path) as node, Receiver([answer(429, Retry_After="60")]) as receiver, executing(node):
        await node.give_batches({1: a_callback(receiver.url, payload=msgspec.Raw(body))})
        await node.until(lambda: bool(node.batch_reports))
    assert [request.body for request in receiver.received] == [body]
    assert node.batch_reports == {1: {"error": "http-status: the server returned 429", "http_status": 429, "retry_after_s": 60}}


# One bad value affects only its own job

BAD_VALUES = (None, -1, 1e308, "", "\0", [[]], {"url": "nowhere"}, msgspec.Raw(b'"\\udce9"'))


@pytest.mark.slow
async def test_no_value_of_any_field_affects_another_callback_or_batch(tmp_path: Path) -> None:
    """The fields come from the struct, so a new one is covered too. All of them arrive in the same responses as the good job."""
    async with FakeNode(tmp_path) as node, Receiver() as receiver, executing(node):
        changes = itertools.product(sorted(set(ClaimedCallback.__struct_fields__) - {"job_id", "lease_token"}), BAD_VALUES)
        jobs = [
            msgspec.structs.replace(a_callback(receiver.url, number=number), **{name: value})
            for number, (name, value) in enumerate(changes, 1)
        ]
        jobs.append(a_callback(receiver.url, number=0))
        with capture_logs():
            await node.give(*jobs)
            await node.give_batches(dict(enumerate(jobs)))
            await node.until(lambda: len(node.ends) == len(node.batch_reports) == len(jobs))
    assert node.ends[jobs[-1].lease_token]["outcome"] == "succeeded"
    assert node.batch_reports[len(jobs) - 1]["error"] == ""
    internal = [end for end in node.ends.values() if end.get("error", {}).get("type") == "internal"]
    assert internal and not any("endpoint" in end for end in internal), "the receiver's breaker does not count them"


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        "wheelsched.executor.runner.claim_callbacks",
        "wheelsched.executor.runner._parse_expiry",
        "wheelsched.executor.runner.end_of",
        "wheelsched.executor.sender.CallbackSender.call",
        "wheelsched.executor.outcomes.CallbackOutcomeReport.body",
        "wheelsched.executor.sink_batches.requested_wait_s",
        "wheelsched.client.AsyncClient.heartbeat_many",
        "wheelsched.tracing.processed",
    ],
)
async def test_an_exception_in_any_step_does_not_end_the_executor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    real, failed = pkgutil.resolve_name(step), []

    def fail_once(*arguments: Any, **options: Any) -> Any:
        if not failed:
            failed.append(step)
            raise RuntimeError("a bug")
        return real(*arguments, **options)

    monkeypatch.setattr(step, fail_once)
    async with FakeNode(tmp_path) as node, Receiver() as receiver, Receiver([silence]) as slow, executing(node, drain_s=0):
        with capture_logs() as logs:
            await node.give(a_callback(receiver.url, number=1))
            await node.give_batches({1: a_callback(receiver.url)})
            await node.until(lambda: len(node.ends) == len(node.batch_reports) == 1)
            if not failed:  # only a call that lasts needs a heartbeat
                await node.give(a_callback(slow.url, number=2, lease_expires_at=format_instant(int(time.time() * 1000))))
                await node.until(lambda: bool(node.beats))
        await node.give(last := a_callback(receiver.url, number=3))
        await node.until(lambda: last.lease_token in node.ends)
    assert node.ends[last.lease_token]["outcome"] == "succeeded"
    assert [line["event"] for line in logs] == ["work_failed"]


# The process


@asynccontextmanager
async def process(node: FakeNode, **changes: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    executor = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "wheelsched.executor", stdin=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    assert executor.stdin is not None
    executor.stdin.write(msgspec.json.encode(settings(node, **changes)) + b"\n")
    try:
        yield executor
    finally:
        if executor.returncode is None:
            executor.kill()
            await executor.wait()


@pytest.mark.slow
async def test_the_process_works_until_sigterm(tmp_path: Path) -> None:
    async with FakeNode(tmp_path) as node, Receiver() as receiver, process(node) as executor:
        await node.give(*(a_callback(receiver.url, number=number) for number in range(500)))
        await node.until(lambda: len(node.ends) == 500)
        for ignored in (signal.SIGINT, signal.SIGHUP):
            executor.send_signal(ignored)
        await node.give(a_callback(receiver.url, number=501))
        await node.until(lambda: len(node.ends) == 501)
        executor.send_signal(signal.SIGTERM)
        assert executor.stderr is not None
        # Not by `communicate`, which ends its standard input in some versions of Python.
        assert await asyncio.wait_for(executor.stderr.read(), 10) == b""
        assert await executor.wait() == 0
    assert {end["outcome"] for end in node.ends.values()} == {"succeeded"}
    assert receiver.received[0].headers["User-Agent"] == f"wheelsched/{__version__}"


@pytest.mark.slow
async def test_the_process_ends_with_its_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also while a call is under way and a name is being looked up. The lookup hangs without asking a name server."""
    (tmp_path / "sitecustomize.py").write_text("import socket, time\nsocket.getaddrinfo = lambda *_, **__: time.sleep(600)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with FakeNode(tmp_path) as node, Receiver([silence]) as receiver, process(node) as executor:
        await node.give(a_callback(receiver.url), a_callback("http://shop.invalid/", number=2))
        await node.until(lambda: not node.due)
        assert executor.stdin is not None
        executor.stdin.close()
        await asyncio.wait_for(executor.wait(), 10)  # the lookup would take ten minutes


async def test_a_process_that_was_just_being_started_when_the_node_stops_ends_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with FakeNode(tmp_path) as node:
        watched = ExecutorSupervisor(msgspec.to_builtins(settings(node)), lambda: None)
        start = asyncio.create_subprocess_exec

        async def start_slowly(*arguments: Any, **options: Any) -> asyncio.subprocess.Process:
            watched.stop()
            return await start(*arguments, **options)

        monkeypatch.setattr(asyncio, "create_subprocess_exec", start_slowly)
        await asyncio.wait_for(watched.run(), 10)


@pytest.mark.slow
async def test_a_frozen_process_is_replaced_and_a_responsive_one_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.services.callbacks.supervisor.CHECK_S", 0.001)
    ended, checks = asyncio.Event(), 0
    responsive_checks = 3 * SILENT_CHECKS_MAX

    def request_count() -> int:
        nonlocal checks
        checks += 1
        if checks == responsive_checks and watched.pid:
            os.kill(watched.pid, signal.SIGSTOP)
        return min(checks, responsive_checks)

    async with FakeNode(tmp_path) as node:
        watched = ExecutorSupervisor(msgspec.to_builtins(settings(node)), ended.set, request_count)
        running = asyncio.create_task(watched.run())
        await asyncio.wait_for(ended.wait(), 20)
        assert (checks, watched.restarts) == (responsive_checks + SILENT_CHECKS_MAX, 1)
        watched.stop()
        await running


@pytest.mark.slow
async def test_watching_the_process_does_not_accumulate_futures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.services.callbacks.supervisor.CHECK_S", 0.001)
    checks, is_checked = itertools.count(), asyncio.Event()

    def request_count() -> int:
        if (count := next(checks)) == 200:
            is_checked.set()
        return count

    def count_cancelled() -> int:
        gc.collect()
        return sum(type(each) is asyncio.Future and each.cancelled() for each in gc.get_objects())

    async with FakeNode(tmp_path) as node:
        before = count_cancelled()
        watched = ExecutorSupervisor(msgspec.to_builtins(settings(node)), lambda: None, request_count)
        running = asyncio.create_task(watched.run())
        await is_checked.wait()
        added = count_cancelled() - before
        watched.stop()
        await running
    assert added < 100


async def test_where_nothing_but_the_data_directory_can_be_written_there_is_an_executor_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "read-only"))
    begun = asyncio.Event()

    async def begin(_process: ExecutorSupervisor) -> None:
        begun.set()

    monkeypatch.setattr(ExecutorSupervisor, "run", begin)
    node = await open_alone(make_settings({"store": {"kind": "rocksdb"}, "node": {"data_dir": str(tmp_path)}}), store=MemoryStore())
    running = asyncio.create_task(node.run())
    node.dispatcher.callbacks.any_seen.set()
    await ExecutorProcessPool(node).run()
    assert begun.is_set()
    node.stop()
    await running


@pytest.mark.slow
async def test_a_report_says_when_the_request_was_sent(tmp_path: Path) -> None:
    times_s = [time.time()]

    async def respond_later(writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.1)
        times_s.append(time.time())
        writer.write(OK)

    async with FakeNode(tmp_path) as node, Receiver([respond_later]) as receiver, executing(node):
        await node.give(job := a_callback(receiver.url, reports_send_time=True))
        await node.until(lambda: bool(node.ends))
    assert times_s[0] < node.ends[job.lease_token]["sent_at_s"] < times_s[1]


@pytest.mark.slow
async def test_the_process_refuses_to_work_for_a_node_of_another_release(tmp_path: Path) -> None:
    async with FakeNode(tmp_path) as node, process(node, version="0.3.0") as executor, asyncio.timeout(60):
        assert b"a running node of 0.3.0; restart the node" in await executor.stderr.read()
        assert await executor.wait() == 2
