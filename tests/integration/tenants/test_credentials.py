"""By what clients, workers and commands get in: tokens that change under them, tenants, certificates."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certificates import Authority
from tests.harness.commands import Call, ScriptedNode, problem
from tests.harness.serving import ServedNode, serving
from tests.support.fake_server import FakeServer
from wheelsched.client import AsyncClient, Backoff, Client, Unreachable
from wheelsched.core.errors import NotFound, OutcomeUnknown, Unauthenticated, Unavailable
from wheelsched.worker import App, Job

OLD, NEW, THIRD = ("wst_" + letter * 43 for letter in "abc")
VARIABLES = ("TOKEN", "TOKEN_FILE", "TENANT", "CA_FILE", "CERT_FILE")


@pytest.fixture(autouse=True)
def _nothing_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in VARIABLES:
        monkeypatch.delenv(f"WHEELSCHED_{name}", raising=False)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


@pytest.fixture
def put(tmp_path: Path) -> Callable[[str], Path]:
    """Replace a file of tokens at one stroke, as whoever rolls one out does."""
    path = tmp_path / "token"

    def put(text: str) -> Path:
        fresh = path.with_suffix(".new")
        fresh.write_text(text)
        return fresh.replace(path)

    return put


def said(server: FakeServer) -> tuple[str | None, str | None]:
    """(token, tenant) of the last call."""
    headers = server.headers[-1]
    return headers.get("Authorization"), headers.get("Wheelsched-Tenant")


def test_a_client_says_what_it_was_given_and_else_what_the_environment_has(
    server: FakeServer, put: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(**access: Any) -> tuple[str | None, str | None]:
        with Client(server.url, **access) as client:
            client.jobs.create("mail")
        return said(server)

    assert call() == (None, None)
    assert call(token=OLD, tenant="acme") == (f"Bearer {OLD}", "acme")
    monkeypatch.setenv("WHEELSCHED_TOKEN", OLD)
    monkeypatch.setenv("WHEELSCHED_TENANT", "acme")
    assert call() == (f"Bearer {OLD}", "acme")
    assert call(token=NEW, tenant="other") == (f"Bearer {NEW}", "other")
    monkeypatch.setenv("WHEELSCHED_TOKEN_FILE", str(put(f"{NEW}\r\n{THIRD}\n")))
    assert call() == (f"Bearer {NEW}", "acme")


async def test_a_refused_token_is_read_again_and_the_call_repeated_once(server: FakeServer, put: Callable[[str], Path]) -> None:
    path = put(OLD)
    server.tokens = {OLD}
    with Client(server.url, token_file=path) as blocking:
        async with AsyncClient(server.url, token_file=path) as client:
            await asyncio.to_thread(blocking.jobs.create, "mail")
            await client.jobs.create("mail")
            put(NEW)
            server.tokens = {NEW}
            await asyncio.to_thread(blocking.jobs.create, "mail")
            await client.jobs.create("mail")
            assert len(server.jobs) == 4 and server.count("/v1/jobs") == 6
            # The new token is rejected too. With nothing new in the file there is nothing to try.
            put(THIRD)
            server.tokens = set()
            for calls in (2, 1):
                before = server.count("/v1/jobs")
                with pytest.raises(Unauthenticated):
                    await client.jobs.create("mail")
                assert server.count("/v1/jobs") == before + calls
            path.unlink()
            with pytest.raises(Unauthenticated):
                await client.jobs.create("mail")


@pytest.mark.parametrize(("rotations", "requests"), [(2, 3), (10, 11), (1_000, 11)])
def test_a_call_follows_ten_rotations_of_its_token(put, rotations, requests):
    tokens = [f"wst_{number:043}" for number in range(rotations + 1)]
    route = ("POST", "/v1/queues/mail:pause")
    with closing(ScriptedNode()) as node:

        def rotate_and_reject(_):
            put(tokens[len(node.asked)])
            if len(node.asked) == rotations:
                node.answers[route] = (404, problem("not-found", 404))
            return problem("unauthenticated", 401)

        node.answers[route] = (401, rotate_and_reject)
        with Client(node.url, token_file=put(tokens[0])) as client, pytest.raises(NotFound if rotations <= 10 else Unauthenticated):
            client.queues.pause("mail")
    assert [headers["Authorization"] for *_, headers in node.asked] == [f"Bearer {token}" for token in tokens[:requests]]


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_a_worker_outlives_the_rotation_of_its_token(server: FakeServer, put: Callable[[str], Path]) -> None:
    """Claims, heartbeats, reports and new jobs: no attempt is lost, and every job is done once."""
    server.tokens = {OLD}
    app = App(server.url, token_file=put(OLD), lease_s=1.2, slots=4)
    go_on = threading.Event()

    @app.task("mail")
    def work(job: Job) -> None:
        if job.payload == "long":
            go_on.wait(20)
        elif job.payload == "parent":
            work.create_blocking("child")

    thread = threading.Thread(target=asyncio.run, args=(app.serve(),))
    thread.start()
    long = server.add("mail", "long")
    for current, following in ((OLD, NEW), (NEW, THIRD), (THIRD, OLD)):
        server.wait_report(server.add("mail", "short"))
        put(following)
        server.tokens = {following}
        beats = long.heartbeats
        server.wait_report(server.add("mail", "parent"))
        server.wait(lambda beats=beats: long.heartbeats > beats, f"a heartbeat after {current}")  # type: ignore[misc]
    go_on.set()
    server.wait(lambda: len(server.jobs) == 10 and all(job.reports for job in server.jobs.values()), "the end of all jobs")
    app.stop()
    thread.join(20)
    assert all(job.attempt == 1 and job.reports[0]["outcome"] == "succeeded" for job in server.jobs.values())


@pytest.mark.blocking_allowed
async def test_what_the_command_line_says_wins_over_the_application(
    server: FakeServer, put: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """And what the application says over the environment; for jobs that a task makes as well."""
    monkeypatch.setenv("WHEELSCHED_TOKEN", THIRD)
    for in_code, options, expected in (({}, {}, THIRD), ({"token": OLD}, {}, OLD), ({"token": OLD}, {"token_file": put(NEW)}, NEW)):
        server.tokens = {expected}
        app = App(server.url, **in_code)

        @app.task("mail")
        async def work(job: Job) -> None:
            await asyncio.to_thread(work.create_blocking, None)
            app.stop()  # noqa: B023

        server.add("mail")
        async with asyncio.timeout(20):
            await app.serve(**options)
        assert said(server)[0] == f"Bearer {expected}"
    assert {headers.get("Authorization") for headers in server.headers} == {f"Bearer {token}" for token in (OLD, NEW, THIRD)}


@pytest.mark.parametrize(
    ("access", "told"),
    [
        ({"token": OLD, "token_file": "x"}, "token and token_file cannot be combined"),
        ({"token": OLD + "\n"}, "check it for spaces or a line break"),
        ({"token_file": "gone"}, "token_file gone cannot be read: No such file"),
        ({"token_file": __file__}, "line 1 is not a token"),
        ({"tenant": "a b"}, "tenant has ' ' at position 1"),
        ({"ca_file": "gone"}, "ca_file gone cannot be used: No such file"),
        ({"ca_file": __file__}, "test_credentials.py cannot be used"),
        ({"cert_file": __file__}, "it must contain the certificate and its key"),
        ({"token": OLD, "base_url": "http://me:pw@node"}, "includes credentials, and a token was also given"),
    ],
)
def test_what_cannot_be_used_is_told_at_once_and_no_secret_with_it(access: dict[str, Any], told: str) -> None:
    with pytest.raises(ValueError) as caught:
        Client(**({"base_url": "http://127.0.0.1:1"} | access))
    assert told in str(caught.value) and OLD not in str(caught.value) and "pw" not in str(caught.value)


def test_commands_take_files_and_a_tenant(fake: ScriptedNode, call: Call, put: Callable[[str], Path]) -> None:
    fake.answers["GET", "/v1/queues"] = (200, {"queues": [], "next_cursor": None})
    assert call("queues", "list", "--url", fake.url, "--token-file", put(OLD), "--tenant", "acme")[0] == 0
    headers = fake.asked[-1][3]
    assert (headers["Authorization"], headers["Wheelsched-Tenant"]) == (f"Bearer {OLD}", "acme")
    code, _, err = call("queues", "list", "--url", fake.url, "--token-file", "gone")
    assert code == 2 and "token_file gone cannot be read" in err


@pytest.mark.slow
@pytest.mark.blocking_allowed
async def test_a_certificate_that_is_shown_may_be_replaced(tmp_path: Path) -> None:
    """Workers live longer than certificates of a day. Half a file is not taken."""
    authority = Authority(tmp_path)
    node, over, good = authority.issue("node", "IP:127.0.0.1"), authority.issue("over", "DNS:a", days=-1), authority.issue("good", "DNS:a")
    tls = {"cert_file": node.cert_file, "key_file": node.key_file, "client_ca_file": authority.ca_file}
    shown = tmp_path / "shown.pem"
    async with serving(ServedNode({"http": {"tls": tls}})) as api:
        options: dict[str, Any] = {"ca_file": authority.ca_file, "cert_file": shown, "retries": 0}
        url = f"https://127.0.0.1:{api.server.port}"
        shutil.copy(over.both_file, shown)
        async with AsyncClient(url, **options) as client:
            blocking = Client(url, **options)
            for call in (client.jobs.create("mail"), asyncio.to_thread(blocking.jobs.create, "mail")):
                with pytest.raises((Unavailable, OutcomeUnknown)):
                    await call
            shutil.copy(good.both_file, shown)
            await client.jobs.create("mail")
            await asyncio.to_thread(blocking.jobs.create, "mail")
            shutil.copy(good.cert_file, shown)
            assert len(await client.claim("mail")) == 1  # on a connection of its own
            blocking.close()


@pytest.mark.slow
@pytest.mark.blocking_allowed
async def test_over_tls_the_sdk_resets_what_it_breaks_off(tmp_path: Path, call: Call) -> None:
    """Claims that are cancelled within 5 ms of a job becoming ready: none waits for a lease to end, and no other call sees an end."""
    authority = Authority(tmp_path)
    node, shown = authority.issue("node", "IP:127.0.0.1"), authority.issue("client", "DNS:client")
    tls = {"cert_file": node.cert_file, "key_file": node.key_file, "client_ca_file": authority.ca_file}
    loop = asyncio.get_running_loop()
    async with serving(ServedNode({"http": {"tls": tls}}), tls=authority.client_context(shown)) as api:
        url = f"https://127.0.0.1:{api.server.port}"
        async with AsyncClient(url, ca_file=authority.ca_file, cert_file=shown.both_file) as client:
            for number in range(int(os.environ.get("WHEELSCHED_TEST_ROUNDS", "50"))):
                api.node.waiting.clear()
                claim = asyncio.ensure_future(client.claim("mail", wait_s=20))
                await api.node.waiting.wait()
                loop.call_later(0.001 * (number % 6), claim.cancel)
                job = await client.jobs.create("mail", number)
                await asyncio.wait({claim})
                async with asyncio.timeout(5):
                    (taken,) = await client.claim("mail", wait_s=10) if claim.cancelled() else claim.result()
                assert taken.job_id == job.job_id and taken.attempt == 1
                await client.complete(taken.lease_token, "succeeded")
        blocking = Client(url, ca_file=authority.ca_file, cert_file=shown.both_file)
        assert (await asyncio.to_thread(blocking.queues.get, "mail")).running == 0
        await asyncio.to_thread(blocking.close)
        code, _, err = await asyncio.to_thread(call, "queues", "list", "--url", url)
        assert code == 5 and "--ca-file" in err and "wheelsched dev" not in err
        stranger = AsyncClient(url, backoff=Backoff(0, 0), retries=0)
        with pytest.raises(Unreachable, match="certificate verify failed"):
            await stranger.jobs.create("mail")
        await stranger.close()
