"""With a codec, no payload, result or checkpoint reaches the node as plain text, and everything else works as it does without one."""

from __future__ import annotations

import asyncio
import pickle
from contextlib import asynccontextmanager, closing, suppress
from urllib.parse import urlsplit

import pytest
import sqlalchemy as sa
from cryptography.fernet import Fernet, MultiFernet
from structlog.testing import capture_logs

from tests.integration.sdk.test_tasks import served, working
from tests.support import sealed
from tests.support.sealed import CODEC
from tests.support.vault import CARD, KEY
from wheelsched.client import AsyncClient, BatchFailed, Client, Codec, CodecError, Completion, JobFailed, NewJob, NewSchedule
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused
from wheelsched.outbox import Outbox, Relay
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App, ResultUnavailable, current_job
from wheelsched.worker.tasks import schedules

pytestmark = pytest.mark.blocking_allowed

LARGE = CARD + " " * 50_000  # Only its encoded form needs a blob.
CALLBACK = {"type": "http", "url": "http://127.0.0.1:1/paid"}
NEW_KEY = Fernet(b"b" * 43 + b"=")
ROTATED = Codec(NEW_KEY.encrypt, MultiFernet([NEW_KEY, KEY]).decrypt)
WRONG = Codec(NEW_KEY.encrypt, NEW_KEY.decrypt)


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        yield node


@pytest.fixture
def client(node):
    return Client(node.url, codec=CODEC)


@pytest.fixture
def relay(tmp_path):
    """Return a function that sends jobs through an outbox with a client, and returns the errors of the rejected rows."""
    outbox = Outbox(engine := sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool))
    outbox.create_table()

    def relay(client, *jobs):
        with engine.begin() as connection:
            outbox.add(connection, *jobs)
        Relay(outbox, client).flush()
        return [row.error.partition(":")[0] for row in outbox.rejected()]

    return relay


@asynccontextmanager
async def recording_proxy(url):
    """Yield the URL of a proxy for `url`, and the bytes that have passed through it in each direction of each connection."""
    streams, tasks = [], []

    async def pump(reader, writer):
        streams.append(seen := bytearray())
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                seen += data
                writer.write(data)

    async def connect(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        tasks.extend(map(asyncio.create_task, (pump(reader, far_writer), pump(far_reader, writer))))

    with closing(await asyncio.start_server(connect, "127.0.0.1")) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", streams
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.slow
async def test_a_marker_sent_in_every_way_reaches_its_handler_but_never_the_node(relay):
    app, echo = sealed.app, sealed.echo
    steps = {"echo": {}, "own": {"queue": "echo", "payload": LARGE}, "after": {"after": ["echo"]}}

    def send_blocking():
        with Client(url, codec=CODEC) as blocking, Client(url) as bare:
            echo.create_blocking(CARD)
            sealed.call.delay(CARD)
            with sealed.gather.fan_out_blocking(CARD) as parent:
                parent.add(echo.new(CARD))
            assert relay(bare, echo.new(CARD), echo.new(LARGE)) == relay(blocking, NewJob("echo", CARD)) == []

    async with served() as (node, _, _), recording_proxy(node.url) as (url, streams):
        client, bare, run = AsyncClient(url, codec=CODEC), AsyncClient(url), asyncio.create_task(app.serve(url=url))
        try:
            created = await asyncio.gather(*(client.jobs.create("echo", payload) for payload in (CARD, CARD, LARGE)))
            assert [job.payload for job in created] == [CARD, CARD, LARGE]
            await client.jobs.create_many([NewJob("echo", CARD), NewJob("echo", LARGE), echo.new(CARD)])
            await client.jobs.create("echo", payload_ref=await client.put_blob(f'"{CARD}"'.encode()))
            await bare.jobs.create_many([echo.new(CARD), echo.new().replace(payload=CARD), pickle.loads(pickle.dumps(echo.new(CARD)))])
            changed = await client.jobs.set((await client.jobs.create("echo", delay_s=60)).job_id, payload=CARD)
            await client.jobs.run(changed.job_id)
            flows = [await client.jobs.create("flows", CARD, tasks=steps), await echo.create(CARD, tasks=steps)]
            for block in (client.jobs.fan_out("gather", CARD), sealed.gather.fan_out(CARD)):
                async with block as parent:
                    await parent.add(NewJob("echo", CARD))
                    await parent.add_many([{"queue": "echo", "payload": CARD}, echo.new(LARGE)])
            await client.schedules.create("a", "echo", CARD)
            await client.schedules.put("b", "flows", CARD, tasks=steps)
            await client.schedules.put_many([NewSchedule("c", "echo", LARGE), NewSchedule("d", "echo")])
            await client.schedules.set("b", priority="bulk")
            assert (await client.schedules.set("d", payload=CARD)).payload == CARD
            flows += [await client.schedules.run(name) for name in "abcd"]
            await client.schedules.run("c", payload=CARD)
            await asyncio.to_thread(send_blocking)
            with app.using(bare):
                assert await echo.wait(await echo.create(CARD), timeout_s=60) == CARD
            assert await sealed.in_pool.wait(await sealed.in_pool.create(CARD), timeout_s=120) == CARD
            await client.jobs.create_many([NewJob("manual", LARGE)] * 3)
            claimed = [(await client.claim("manual", wait_s=30))[0] for _ in range(3)]
            assert [job.payload for job in claimed] == [LARGE] * 3
            await client.checkpoint(claimed[0].lease_token, CARD)
            await client.complete(claimed[0].lease_token, result=CARD)
            await client.complete_many([Completion(claimed[1].lease_token, "succeeded", result=CARD)])
            await client.complete_and_claim([Completion(claimed[2].lease_token, "succeeded", result=CARD)], "manual")
            for flow in flows:
                await client.jobs.wait(flow, timeout_s=60)
            done = [await client.jobs.wait(job, timeout_s=60) async for job in client.jobs.iterate()]
            assert [job.result for job in done if not job.tasks] == [CARD] * 45
            assert await client.jobs.payload(changed.job_id) == await client.jobs.result(changed.job_id) == f'"{CARD}"'.encode()
        finally:
            app.stop()
            await asyncio.gather(run, client.close(), bare.close())
    traffic = b"".join(streams)
    assert b":checkpoint" in traffic and CARD.encode() not in traffic


@pytest.mark.parametrize("encode", [lambda data: int(data), lambda data: data.decode()], ids=["raises", "returns text"])
def test_a_codec_that_fails_creates_nothing_and_quotes_no_data(node, encode):
    codec = Codec(encode, bytes)
    for create in (App(codec=codec).task("q")(lambda job: None).create_blocking, lambda card: Client(codec=codec).jobs.create("q", card)):
        with pytest.raises(CodecError) as failed:
            create(CARD)
        assert CARD not in str(failed.value)
    assert node.jobs() == []


def test_a_value_that_cannot_be_decoded_fails_only_when_it_is_read(node, client):
    job = client.jobs.create("q", CARD)
    for reader in (node.client, Client(codec=WRONG), Client(codec=Codec(bytes, lambda _: b'1,"queue":"other"'))):
        (listed,) = reader.jobs.list()
        assert (listed.job_id, listed.queue) == (job.job_id, "q")
        with pytest.raises(CodecError):
            _ = listed.payload
    assert Client(codec=ROTATED).jobs.get(job.job_id).payload == CARD


def test_callbacks_stay_readable(node, client):
    job = client.jobs.create("q", "first", target=CALLBACK, delay_s=60)
    assert node.client.jobs.get(job.job_id).payload == "first"
    client.jobs.set(job.job_id, payload="second")
    client.schedules.put("s", "q", "third")
    client.schedules.set("s", target=CALLBACK)
    client.schedules.run("s", payload="fourth", delay_s=90)
    client.schedules.put("f", "q", CARD, tasks={"call": {"target": CALLBACK, "payload": "fifth"}})
    assert [job.payload for job in node.jobs()] == ["second", "fourth"]
    assert (node.client.schedules.get("s").payload, node.client.schedules.get("f").tasks["call"]["payload"]) == ("third", "fifth")
    with pytest.raises(ValueError, match="task 'call' is a callback"):
        client.jobs.create("q", CARD, tasks={"call": {"target": CALLBACK}}, delay_s=60)
    with pytest.raises(ValueError, match="without a codec"):
        client.jobs.create("q", payload_ref=client.put_blob(b"1"), target=CALLBACK, delay_s=60)


CREATES = {
    "create": lambda codec, payload, **options: Client(codec=codec).jobs.create("q", payload, **options),
    "batch": lambda codec, payload, **options: Client(codec=codec).jobs.create_many([NewJob("q", payload, **options)])[0],
    "task": lambda codec, payload, **options: App(codec=codec).task("q")(lambda job: None).create_blocking(payload, **options),
    "new": lambda codec, payload, **options: Client().jobs.create_many([App(codec=codec).task("q")(print).new(payload, **options)])[0],
    "run": lambda codec, payload, **options: Client(codec=codec).schedules.run("s", payload=payload, **options),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", CREATES)
def test_an_idempotency_key_accepts_the_same_request_and_rejects_any_other(node, way):
    create = CREATES[way]
    node.client.schedules.put("s", "q")
    for key, card in {"small": CARD, "large": LARGE}.items():
        first = create(CODEC, {"card": card, "count": 1}, idempotency_key=key)
        assert create(ROTATED, {"count": 1, "card": card}, idempotency_key=key).job_id == first.job_id
        for count, options in ((2, {}), (True, {}), (1, {"delay_s": 5})):
            with pytest.raises((IdempotencyKeyReused, BatchFailed), match="different body"):
                create(CODEC, {"card": card, "count": count}, idempotency_key=key, **options)
    assert create(None, CARD, idempotency_key="old").job_id == create(CODEC, CARD, idempotency_key="old").job_id


def test_a_create_whose_payload_cannot_be_compared_is_repeated_only_in_a_fan_out(node, client, monkeypatch):
    def create_twice(key, **options):
        first, second = (client.jobs.create("q", CARD, idempotency_key=key, **options) for _ in range(2))
        assert (first.job_id, first.conflict) == (second.job_id, second.conflict)
        return first

    async def forbidden(*_):
        raise Forbidden("this needs the scope read")

    client.jobs.create("q", "other", job_key="k")
    create_twice("kept", job_key="k", on_conflict="keep")
    create_twice("plain")
    with pytest.raises(IdempotencyKeyReused, match="could not be compared"):
        create_twice("flow", tasks={"a": {"payload": CARD}})
    monkeypatch.setattr("wheelsched.client.codec_repeats._read", forbidden)
    with pytest.raises(IdempotencyKeyReused, match="could not be compared"):
        create_twice("plain")
    create_twice("child", parent=create_twice("parent", wait_for_children=True).job_id)


async def test_a_repeated_create_never_resends_a_payload_that_was_stored_as_plain_text():
    async with served() as (node, _, _), recording_proxy(node.url) as (url, streams):
        async with AsyncClient(node.url) as before_the_codec:
            first = await before_the_codec.jobs.create("q", CARD, idempotency_key="k")
        async with AsyncClient(url, codec=CODEC) as client:
            assert (await client.jobs.create("q", CARD, idempotency_key="k")).job_id == first.job_id
    requests = b"".join(stream for stream in streams if not stream.startswith(b"HTTP/"))
    assert b"POST /v1/jobs" in requests and CARD.encode() not in requests


def test_the_outbox_makes_one_job_of_rows_with_the_same_key_and_payload(client, relay):
    assert relay(client, *[NewJob("q", CARD, idempotency_key="k")] * 2) == []
    assert relay(client, NewJob("q", "other", idempotency_key="k")) == ["idempotency-key-reused"]
    assert [job.payload for job in client.jobs.list()] == [CARD]


def test_putting_the_same_schedule_changes_nothing_and_setting_its_payload_encodes_it_again(node, client):
    def put(client, payload):
        return client.schedules.put("s", "q", payload, tasks={"a": {"payload": LARGE}, "b": {"payload": CARD}}).version

    assert [put(node.client, 1), put(client, 1), put(client, 1), put(Client(codec=ROTATED), 1), put(client, 2)] == [1, 2, 2, 2, 3]
    Client(codec=ROTATED).schedules.set("s", payload=2)
    assert Client(codec=WRONG).schedules.get("s").payload == 2
    assert [client.schedules.create("t", "q", CARD, idempotency_key="k").version for _ in range(2)] == [1, 1]


async def test_a_worker_stores_a_changed_payload_without_a_digest_of_it():
    async with served() as (_, bare, _):
        found = []
        for codec, card in ((None, CARD), (CODEC, CARD), (CODEC, CARD), (CODEC, "another")):
            task = App(codec=codec).task("q", cron="0 0 * * *", tasks={"a": {"payload": card}})(lambda job: None)
            await schedules._store_patiently(bare._with_codec(codec), schedules._declared([task], None))
            found.append(await bare.schedules.get("q"))
    assert [each.version for each in found] == [1, 2, 2, 3] and found[1].labels == found[3].labels and CARD not in str(found[1].tasks)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, WRONG], ids=["no codec", "wrong key"])
async def test_a_worker_leaves_what_it_cannot_decode_to_one_that_can(codec):
    async with served() as (node, bare, _):
        client, unable, able = bare._with_codec(CODEC), App(node.url, wait_s=0.1, codec=codec), App(codec=CODEC)
        for app in (unable, able):
            app.task("q")(lambda job: (job.payload or job.checkpoint).strip())
        await client.jobs.create("q", retry={"max_attempts": 1})
        (claimed,) = await client.claim("q")
        await client.checkpoint(claimed.lease_token, CARD)
        await client.release(claimed.lease_token)
        await client.jobs.create_many(NewJob("q", payload, retry={"max_attempts": 1}) for payload in (CARD, LARGE))
        with capture_logs() as events:
            async with working(unable), asyncio.timeout(60):
                await bare.jobs.wait(await bare.jobs.create("q", "from before the codec"))
                while unable.statistics().released < 3:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        await node.advance(s=30)
        assert [end.result for end in await node.work_off(able)] == [CARD] * 3
    assert [event["event"] for event in events].count("job_not_decoded") == 3


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, CODEC])
async def test_a_payload_names_its_function_whatever_its_size(codec):
    async with served() as (node, bare, _):
        app, client = App(node.url, wait_s=0.1, codec=codec), bare._with_codec(codec)

        @app.function("q", name="limit", timeout_s=600)
        async def limit(text: str) -> bool:
            return current_job().remaining_s <= 600

        @app.function("q", name="hang", timeout_s=0.1)
        async def hang(text: str) -> None:
            await asyncio.Event().wait()

        async with working(app), asyncio.timeout(60):
            for text in (CARD, LARGE, 2 * LARGE):
                assert await limit.wait(await client.jobs.create("q", {"task": "limit", "args": [text]}, retry={"max_attempts": 1}))
                with pytest.raises(JobFailed, match="TimedOut"):
                    await hang.wait(await client.jobs.create("q", {"task": "hang", "args": [text]}, retry={"max_attempts": 1}))


async def test_a_result_that_cannot_be_encoded_costs_only_that_result():
    async with served() as (node, client, _):
        app = App(node.url, wait_s=0.1, codec=Codec(lambda data: 1 / 0 if data == b'"bad"' else KEY.encrypt(data), KEY.decrypt))
        task = app.task("q")(lambda job: job.payload)
        bad, large, good = await client.jobs.create_many(NewJob("q", payload) for payload in ("bad", 2 * LARGE, CARD))
        async with working(app), asyncio.timeout(60):
            assert await task.wait(good) == CARD
            assert await task.wait(large) == 2 * LARGE
            with pytest.raises(ResultUnavailable):
                await task.wait(bad)


@pytest.mark.slow
async def test_a_pool_process_reads_results_for_an_app_that_it_cannot_import(monkeypatch):
    async with served() as (node, _, _):
        monkeypatch.setenv("WHEELSCHED_URL", node.url)
        app = App(wait_s=0.1, codec=CODEC)
        gather = app.task("gather", processes=True, retry={"max_attempts": 1})(sealed.read_children)
        async with gather.fan_out() as parent:
            await parent.add(app.task("echo")(lambda job: job.payload).new(CARD))
        async with working(app):
            assert await gather.wait(parent.job, timeout_s=120) == CARD


def test_the_testing_tools_see_decoded_payloads(node):
    sealed.call.delay(CARD)
    node.assert_created(sealed.call.new(card=CARD), count=1)
    with sealed.app.running_eagerly():
        assert sealed.call.wait_blocking(sealed.call.delay(CARD)) == CARD


def test_a_reused_key_is_rejected_for_other_steps_and_by_a_relay_that_cannot_compare(node, client, relay):
    client.jobs.create("q", tasks={"a": {"payload": CARD}}, idempotency_key="flow")
    with pytest.raises(IdempotencyKeyReused):
        client.jobs.create("q", tasks={"b": {"payload": CARD}}, idempotency_key="flow")
    assert relay(node.client, *(sealed.echo.new(card, idempotency_key="k") for card in (CARD, "other"))) == ["idempotency-key-reused"]
