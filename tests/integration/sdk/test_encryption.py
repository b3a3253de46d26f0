"""The hooks that encrypt payloads cover flows, fan-outs, checkpoints and dead jobs, and other hooks are left alone."""

from __future__ import annotations

import asyncio
import os
import pickle
import threading
from contextvars import ContextVar

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from structlog.testing import capture_logs

from tests.integration.sdk.test_functions import statuses
from tests.integration.sdk.test_tasks import served, working
from tests.support import sealed, vault
from tests.support.vault import CARD, KEY, decrypt, encrypting
from wheelsched.client import BatchFailed, JobFailed, NewJob
from wheelsched.client.jobs import Jobs
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App, Fatal, Retry

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 2}}) as node:
        yield node


async def decrypt_async(job):
    await asyncio.sleep(0)
    if job.payload is not None:
        job.replace_payload(KEY.decrypt(job.payload["encrypted"]))
    yield


def decrypt_through_a_helper(job):
    yield from decrypt(job)


def stored(node):
    """Return every payload and checkpoint that the node has, as text."""
    jobs = [node.client.jobs.get(job.job_id) for job in node.jobs()]
    return str([(job.payload, job.checkpoint) for job in jobs])


def test_a_flow_steps_own_payload_is_encrypted(node):
    app, seen = encrypting(App()), {}
    app.task("steps")(lambda job: seen.update({job.flow_task: job.payload}))
    tasks = {"own": {"queue": "steps", "payload": CARD}, "inherited": {"queue": "steps"}}
    app.task("flows")(lambda job: None).create_blocking([CARD], tasks=tasks)
    node.work_off(app)
    assert seen == {"own": CARD, "inherited": [CARD]} and CARD not in stored(node)


def test_a_task_with_a_retry_policy_and_a_timeout_can_create_a_flow(node):
    app, seen = encrypting(App(retry={"max_attempts": 2})), []
    app.task("steps")(lambda job: seen.append((job.payload, job.max_attempts)))
    app.task("flows", timeout_s=5)(lambda job: None).create_blocking(CARD, tasks={"pay": {"queue": "steps"}})
    node.work_off(app)
    assert seen == [(CARD, 2)] and CARD not in stored(node)


def test_every_child_of_a_tasks_fan_out_is_encrypted_once(node):
    app, seen = encrypting(App()), []
    child = app.task("children")(lambda job: seen.append(job.payload))
    with app.task("parents")(lambda job: None).fan_out_blocking() as parent:
        parent.add(NewJob("children", CARD))
        parent.add(child.new(CARD).replace(priority="bulk"))
        parent.add_many([NewJob("children", CARD), {"queue": "children", "payload": CARD}, pickle.loads(pickle.dumps(child.new(CARD)))])
    node.work_off(app)
    assert seen == [CARD] * 5 and CARD not in stored(node)


def test_a_child_of_another_app_keeps_its_own_encoding(node):
    child = App().task("children")(lambda job: None)
    with encrypting(App()).task("parents")(lambda job: None).fan_out_blocking() as parent:
        assert parent.add(child.new(7)).payload == 7
    assert (child.new(7), repr(child.new(7))) == (NewJob("children", 7), repr(NewJob("children", 7)))


@pytest.mark.parametrize("decoder", [decrypt, decrypt_async, decrypt_through_a_helper])
@pytest.mark.parametrize("kind", ["async", "plain"])
def test_steps_and_checkpoints_are_encrypted_and_resumed(node, kind, decoder):
    app, charges, snapshots = encrypting(App(), decoder), [], []

    def finish(job, card):
        snapshots.append(stored(node))
        if job.attempt < 3:
            raise Retry(after_s=1)
        return [card == CARD, job.checkpoint["note"] == CARD]

    async def with_await(job):
        card = await job.step("charge", lambda: charges.append(1) or CARD)
        if job.attempt == 2:
            await job.save_checkpoint({**job.checkpoint, "note": CARD})
        return finish(job, card)

    def plain(job):
        card = job.step_blocking("charge", lambda: charges.append(1) or CARD)
        if job.attempt == 2:
            job.save_checkpoint_blocking({**job.checkpoint, "note": CARD})
        return finish(job, card)

    task = app.task("q")(with_await if kind == "async" else plain)
    job = task.create_blocking(7)
    assert statuses(node, app) == ["RETRYING", "RETRYING", "SUCCEEDED"]
    assert (task.wait_blocking(job), charges) == ([True, True], [1]) and CARD not in str(snapshots)


def test_the_steps_of_a_job_without_a_payload_are_encrypted(node):
    app = encrypting(App())
    app.task("monthly")(lambda job: job.step_blocking("charge", lambda: CARD) and 1 / 0)
    job = node.client.jobs.create("monthly")
    node.work_off(app)
    assert node.client.jobs.get(job.job_id).checkpoint is not None and CARD not in stored(node)


def test_a_plain_checkpoint_of_an_earlier_release_is_resumed(node):
    app = encrypting(App())
    app.task("q")(lambda job: job.step_blocking("charge", lambda: "charged again")).create_blocking(7)
    (claimed,) = node.client.claim("q")
    node.client.checkpoint(claimed.lease_token, {"steps": {"charge": CARD}})
    node.client.release(claimed.lease_token)
    assert [end.result for end in node.work_off(app)] == [CARD]


@pytest.mark.parametrize("has_other_hook", [False, True])
def test_a_worker_that_cannot_decode_a_checkpoint_does_not_repeat_its_steps(node, has_other_hook):
    app, bare, charges = encrypting(App()), App(), []
    if has_other_hook:
        bare.around(lambda job: (yield))
    bare.task("q")(handle := lambda job: job.step_blocking("charge", lambda: charges.append(1)) or 1 / 0)
    app.task("q")(handle).create_blocking(7)
    node.work_off(app)
    node.advance(s=60)
    (end,) = node.work_off(bare)
    assert (charges, end.status) == ([1], "RETRYING") and "is encoded" in end.error["message"]


@pytest.mark.parametrize("error", [ConnectionError, KeyError])
def test_a_step_does_not_start_while_its_result_could_not_be_encrypted(node, error):
    app, charges = App(), []
    app.around(decrypt)

    @app.on_enqueue
    def without_key(job):
        raise error

    app.task("q")(lambda job: job.step_blocking("charge", lambda: charges.append(1)))
    node.client.jobs.create("q")
    assert ([end.status for end in node.work_off(app)], charges) == (["RETRYING"], [])


def test_hooks_that_do_not_encode_never_see_a_checkpoint(node):
    app, calls = App(), []
    app.on_enqueue(lambda job: calls.append("enqueue"))
    app.around(lambda job: (yield calls.append("around")))
    app.task("q")(lambda job: job.step_blocking("charge", lambda: 1)).create_blocking()
    assert (statuses(node, app), calls) == (["SUCCEEDED"], ["enqueue", "around"])


@pytest.mark.parametrize("change", [lambda payload: {**payload, "version": 2}, lambda payload: {"order": payload["order"]}])
def test_hooks_that_are_not_inverses_leave_checkpoints_intact(node, change):
    app, seen = App(), []
    app.on_enqueue(lambda job: job.replace(payload=change(job.payload)))
    app.around(lambda job: (yield job.replace_payload(job.payload["order"])))
    app.task("q")(lambda job: seen.append(job.step_blocking("charge", lambda: job.attempt)) or 1 / 0).create_blocking({"order": 7})
    statuses(node, app)
    assert seen == [1] * 6


def test_a_hook_that_needs_the_callers_context_does_not_stop_encryption(node):
    app, tenant = App(), ContextVar("tenant")
    app.on_enqueue(lambda job: job.replace(labels={"tenant": tenant.get()}))
    task = encrypting(app).task("q")(lambda job: job.step_blocking("charge", lambda: CARD) and 1 / 0)
    token = tenant.set("acme")
    task.create_blocking(7)
    tenant.reset(token)
    assert type(node.work_off(app)[0].exception) is ZeroDivisionError and CARD not in stored(node)


@pytest.mark.parametrize("decoder", [decrypt, decrypt_async])
async def test_on_dead_receives_the_decrypted_job(decoder):
    async with served() as (_, client, app):
        seen = asyncio.Queue()

        @encrypting(app, decoder).task("q")
        async def handle(job):
            await job.save_checkpoint([CARD])
            raise Fatal("declined")

        app.on_dead(lambda job: seen.put((job.payload, job.checkpoint)))
        async with working(app), asyncio.timeout(60):
            await handle.create(CARD)
            assert await seen.get() == (CARD, [CARD])
            await client.jobs.create("q", "not encrypted", retry={"max_attempts": 1})
            assert await seen.get() == ("not encrypted", None)


@pytest.mark.parametrize("may_read", [True, False])
@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_retry_continues_an_encrypted_fan_out(node, monkeypatch, kind, may_read):
    app, ran = encrypting(App(), decrypt_async if kind == "async" else decrypt), []
    child = app.task("children")(lambda job: ran.append(job.payload))
    summary = app.task("parents")(lambda job: ran.append((job.payload, job.children.total)))

    def children(job):
        yield child.new(0, idempotency_key="0")
        yield NewJob("children", 1, idempotency_key="1")
        if job.attempt == 1:
            raise ConnectionError
        yield child.new(2, idempotency_key="2")

    async def with_await(job):
        async with summary.fan_out(CARD, idempotency_key=job.idempotency_key) as parent:
            for each in children(job):
                await parent.add(each)

    def plain(job):
        with summary.fan_out_blocking(CARD, idempotency_key=job.idempotency_key) as parent:
            for each in children(job):
                parent.add_many([each])

    async def forbidden(*_, **__):
        raise Forbidden("this needs the scope read")

    app.task("monthly")(with_await if kind == "async" else plain).create_blocking()
    if not may_read:
        monkeypatch.setattr(Jobs, "get", forbidden)
    statuses(node, app)
    assert (sorted(ran[:-1]), ran[-1:]) == ([0, 1, 2], [(CARD, 3)])


def test_an_idempotency_key_still_rejects_another_payload(node):
    task = encrypting(App()).task("q")(lambda job: None)
    assert task.create_blocking(1, idempotency_key="k").job_id == task.create_blocking(1, idempotency_key="k").job_id
    with pytest.raises(IdempotencyKeyReused):
        task.create_blocking(2, idempotency_key="k")
    with pytest.raises(BatchFailed, match="different body"), task.fan_out_blocking() as parent:
        parent.add_many([task.new(1, idempotency_key="k"), task.new(2, idempotency_key="k")])


async def test_a_pool_process_encrypts_and_resumes_steps(tmp_path):
    async with served() as (server, client, _):
        (job,) = await client.jobs.create_many([vault.charge.options(retry={"max_attempts": 2}).new(str(ledger := tmp_path / "ledger"))])
        checkpoints, checkpoint = [], type(client).checkpoint
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(client), "checkpoint", lambda *args, **kwargs: checkpoints.append(args[2]) or checkpoint(*args, **kwargs))
            run = asyncio.create_task(vault.app.serve(url=server.url))
            try:
                done = await client.jobs.wait(job, timeout_s=120)
            finally:
                vault.app.stop()
                await run
    assert (done.result, ledger.read_text(), len(checkpoints)) == (True, "charged\n", 1) and CARD not in str(checkpoints)


def with_nonce_in_a_label(app):
    """Add hooks whose ciphertext can only be decrypted together with its label, and return `app`."""
    cipher = AESGCM(bytes(32))

    @app.on_enqueue
    def seal(job):
        nonce = os.urandom(12)
        return job.replace(payload=cipher.encrypt(nonce, job.payload_raw, None).hex(), labels={**(job.labels or {}), "nonce": nonce.hex()})

    @app.around
    def unseal(job):
        if "nonce" in job.labels:
            job.replace_payload(cipher.decrypt(bytes.fromhex(job.labels["nonce"]), bytes.fromhex(job.payload), None))
        yield

    return app


@pytest.mark.parametrize("has_payload", [True, False])
@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_checkpoint_keeps_the_labels_that_are_needed_to_decrypt_it(node, kind, has_payload):
    app, seen = with_nonce_in_a_label(App()), []

    async def with_await(job):
        seen.append(await job.step("charge", lambda: [CARD, job.attempt]))
        raise ConnectionError

    def plain(job):
        seen.append(job.step_blocking("charge", lambda: [CARD, job.attempt]))
        raise ConnectionError

    task = app.task("q")(with_await if kind == "async" else plain)
    node.client.jobs.create_many([task.new(7) if has_payload else NewJob("q")])
    statuses(node, app)
    assert seen == [[CARD, 1]] * 6 and CARD not in stored(node)


def test_a_repeated_create_is_decrypted_with_its_own_labels(node):
    task = with_nonce_in_a_label(App()).task("q")(lambda job: None)
    assert task.create_blocking(1, idempotency_key="k").job_id == task.create_blocking(1, idempotency_key="k").job_id
    with pytest.raises(IdempotencyKeyReused):
        task.create_blocking(2, idempotency_key="k")
    node.assert_created(task, payload=1, count=1)
    node.assert_created(task.new(2), count=0)


def test_a_flow_step_keeps_the_labels_that_are_needed_to_decrypt_it(node):
    app, seen = with_nonce_in_a_label(App()), {}
    app.task("steps")(lambda job: seen.update({job.flow_task: job.payload}))
    tasks = {"own": {"queue": "steps", "payload": CARD}, "inherited": {"queue": "steps"}}
    app.task("flows")(lambda job: None).create_blocking([CARD], tasks=tasks)
    node.work_off(app)
    assert seen == {"own": CARD, "inherited": [CARD]}


def test_a_flow_step_keeps_a_label_that_the_hook_also_gives_to_the_flow(node):
    app, seen = App(), {}
    app.on_enqueue(lambda job: job.replace(payload=KEY.encrypt(job.payload_raw).decode(), labels={**(job.labels or {}), "key": "2027"}))
    app.around(lambda job: (yield "key" in job.labels and job.replace_payload(KEY.decrypt(job.payload))))
    app.task("steps")(lambda job: seen.update({job.flow_task: job.payload}))
    tasks = {"own": {"queue": "steps", "payload": CARD}, "inherited": {"queue": "steps"}}
    app.task("flows")(lambda job: None).create_blocking([CARD], tasks=tasks)
    node.work_off(app)
    assert seen == {"own": CARD, "inherited": [CARD]}


def test_a_flow_step_with_a_blob_gets_no_label_of_the_flows_payload(node):
    app, seen = with_nonce_in_a_label(App()), []
    app.task("scan")(lambda job: seen.append(job.payload_raw))
    app.task("flows")(lambda job: None).create_blocking(CARD, tasks={"scan": {"payload_ref": node.client.put_blob(b"%PDF")}})
    node.work_off(app)
    assert seen == [b"%PDF"]


def test_a_hook_sees_the_queue_that_a_flow_step_is_named_after(node):
    app, seen = App(), []
    app.on_enqueue(lambda job: vault.encrypt(job) if job.queue == "charge" else None)
    app.around(decrypt)
    app.task("charge")(lambda job: seen.append(job.payload))
    app.task("orders")(lambda job: None).create_blocking(7, tasks={"charge": {"payload": CARD}})
    node.work_off(app)
    assert CARD not in stored(node) and seen == [CARD]


@pytest.mark.parametrize("kind", ["step", "child"])
def test_an_encrypted_call_without_a_label_still_reaches_its_function(node, kind):
    app, seen = encrypting(App()), []
    app.function("mail", name="send")(lambda card: seen.append(card))
    orders, call = app.task("orders")(lambda job: None), {"task": "send", "args": [CARD]}
    if kind == "step":
        orders.create_blocking(tasks={"mail": {"payload": call}})
    else:
        with orders.fan_out_blocking() as parent:
            parent.add(NewJob("mail", call))
    node.work_off(app)
    assert seen == [CARD] and CARD not in stored(node)


@pytest.mark.parametrize("marks", [["encrypted"], ["encrypted", "key"]])
@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_hook_that_skips_jobs_labelled_as_encrypted_still_encrypts_checkpoints(node, kind, marks):
    app, seen = App(), []

    @app.on_enqueue
    def encrypt_once(job):
        if job.labels["class"] == "secret" and "encrypted" not in job.labels:
            return vault.encrypt(job).replace(labels={**job.labels, **dict.fromkeys(marks, "1")})
        return None

    async def with_await(job):
        seen.append(await job.step("charge", lambda: [CARD, job.attempt]))
        raise ConnectionError

    def plain(job):
        seen.append(job.step_blocking("charge", lambda: [CARD, job.attempt]))
        raise ConnectionError

    app.around(decrypt)
    app.task("q")(with_await if kind == "async" else plain).create_blocking(7, labels={"class": "secret"})
    statuses(node, app)
    assert seen == [[CARD, 1]] * 6 and CARD not in stored(node)


def test_a_checkpoint_is_encrypted_while_another_thread_still_tries_the_hooks(node):
    app, is_trying, has_saved = App(), threading.Event(), threading.Event()

    @app.on_enqueue
    def encrypt_once(job):
        if threading.current_thread().name == "slow" and "a" not in job.labels and not is_trying.is_set():
            is_trying.set()
            has_saved.wait(60)
        return None if "encrypted" in job.labels else vault.encrypt(job).replace(labels={**job.labels, "encrypted": "1"})

    def handle(job):
        slow = threading.Thread(target=job._codec.prepare_blocking, name="slow")
        job.step_blocking("charge", lambda: restart_trial(job, slow) or CARD)
        has_saved.set()
        slow.join()
        raise Fatal("keeps its checkpoint")

    def restart_trial(job, slow):
        """Let a thread enter the trial as if it had found no choice yet, just before this one made it."""
        chosen, job._codec._encoders = job._codec._encoders, None
        slow.start()
        is_trying.wait(60)
        job._codec._encoders = chosen

    app.around(decrypt)
    app.task("q")(handle).create_blocking(7, labels={"a": "1"})
    assert statuses(node, app) == ["DEAD"] and is_trying.is_set()
    assert CARD not in stored(node)


def test_a_worker_warns_if_the_encrypting_hook_skips_a_checkpoint(node):
    app = App()
    app.on_enqueue(lambda job: vault.encrypt(job) if isinstance(job.payload, int) else None)
    app.around(decrypt)
    app.task("q")(lambda job: job.step_blocking("charge", lambda: CARD)).create_blocking(7)
    with capture_logs() as events:
        node.work_off(app)
    assert "checkpoint_not_encoded" in [event["event"] for event in events]


def with_tenant_in_payload(app, get_tenant, set_tenant):
    """Add hooks that carry a tenant in the payload, and reset it after each job. Return the list of payloads that they are entered for."""
    entered = []
    app.on_enqueue(lambda job: job.replace(payload={**job.payload, "tenant": get_tenant()}))

    @app.around
    def enter_tenant(job):
        entered.append(payload := dict(job.payload))
        set_tenant(payload.pop("tenant"))
        job.replace_payload(payload)
        try:
            yield
        finally:
            set_tenant("public")

    set_tenant("acme")
    return entered


def test_hooks_that_only_add_to_a_payload_run_once_and_leave_checkpoints_alone(node):
    app, tenants, seen = App(), [], []
    entered = with_tenant_in_payload(app, lambda: tenants[-1], tenants.append)

    def handle(job):
        seen.append(job.step_blocking("write", lambda: tenants[-1]))
        for state in (500, {"tenant": "other"}):
            job.save_checkpoint_blocking(state)
            seen.append(node.client.jobs.get(job.job_id).checkpoint)

    app.task("q")(handle).create_blocking({"order": 7})
    assert (statuses(node, app), seen, entered) == (["SUCCEEDED"], ["acme", 500, {"tenant": "other"}], [{"order": 7}])


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_trying_the_hooks_and_decoding_a_checkpoint_do_not_reset_the_running_jobs_tenant(node, kind):
    app, tenant, tenants, seen = App(), ContextVar("tenant"), [], []
    app.around(decrypt)
    with_tenant_in_payload(app, *((tenant.get, tenant.set) if kind == "async" else (lambda: tenants[-1], tenants.append)))
    app.on_enqueue(vault.encrypt)

    async def with_await(job):
        await job.step(str(job.attempt), lambda: seen.append(tenant.get()) or CARD)
        raise ConnectionError

    def plain(job):
        job.step_blocking(str(job.attempt), lambda: seen.append(tenants[-1]) or CARD)
        raise ConnectionError

    app.task("q")(with_await if kind == "async" else plain).create_blocking({})
    statuses(node, app)
    assert seen == ["acme"] * 6 and CARD not in stored(node)


def test_a_hook_that_encrypts_fields_by_name_still_covers_checkpoints(node):
    app, seen = App(), []

    def convert(fields, function):
        return {name: function(value.encode()).decode() if name == "card" else value for name, value in fields.items()}

    app.on_enqueue(lambda job: job.replace(payload={"v1": convert(job.payload, KEY.encrypt)}))
    app.around(lambda job: (yield job.replace_payload(convert(job.payload["v1"], KEY.decrypt))))
    app.task("q")(lambda job: seen.append(job.checkpoint) or job.save_checkpoint_blocking({"card": CARD}) or 1 / 0).create_blocking({})
    statuses(node, app)
    assert seen[-1] == {"card": CARD} and CARD not in stored(node)


@pytest.mark.parametrize(
    ("hook", "error"),
    [
        pytest.param(vault.encrypt, "declined", id="importable"),
        pytest.param(lambda job: vault.encrypt(job), "declined", id="not importable"),
        pytest.param(lambda job: {repr(CARD): vault.encrypt}[repr(job.payload)](job), "raised KeyError in the worker", id="failing"),
    ],
)
async def test_the_pool_of_an_app_from_a_factory_stores_no_plain_checkpoint(hook, error):
    async with served() as (_, client, app):
        app.on_enqueue(lambda job: None)
        app.on_enqueue(hook)
        app.around(decrypt)
        job = await app.task("q", processes=True, retry={"max_attempts": 1})(sealed.save_and_die).create(CARD)
        async with working(app):
            with pytest.raises(JobFailed, match=error):
                await client.jobs.wait(job, timeout_s=120)
        checkpoint = (await client.jobs.get(job.job_id)).checkpoint
        assert CARD not in str(checkpoint) and (checkpoint is not None) == (error == "declined")


def test_a_flows_callback_cannot_inherit_an_encrypted_payload():
    step, adding = {"target": {"type": "http", "url": "http://127.0.0.1:1/paid"}}, App()
    task = encrypting(App()).task("q")(lambda job: None)
    with pytest.raises(ValueError, match="task 'call' is a callback"):
        task.new(CARD, tasks={"call": step})
    assert task.new(CARD, tasks={"call": {**step, "payload": 7}}).tasks["call"]["payload"] == 7
    adding.on_enqueue(lambda job: job.replace(payload=[job.payload, "acme"]))
    assert adding.task("q")(lambda job: None).new(7, tasks={"call": step}).payload == [7, "acme"]
