"""Only a codec encrypts. An app that encrypted in hooks fails loudly, and what its hooks have stored can still be read."""

import asyncio
import json

import pytest

from tests.integration.sdk.test_tasks import served, working
from tests.support import sealed
from tests.support.sealed import CODEC
from tests.support.vault import CARD, KEY, decrypt
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Fatal

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


def encrypted(value):
    return {"encrypted": KEY.encrypt(json.dumps(value).encode()).decode()}


async def store_half_done_job(client, **options):
    """Store a job and its first step as the hooks of release 0.9.0 did, with a label that they have set for the checkpoint."""
    job = await client.jobs.create("q", encrypted(CARD), **options)
    (claimed,) = await client.claim("q", wait_s=60)
    await client.checkpoint(claimed.lease_token, ["wheelsched.encoded", encrypted({"steps": {"charge": "paid"}}), {"nonce": "7"}])
    await client.release(claimed.lease_token)
    return job


async def decrypt_async(job):
    assert "nonce" in job.labels or b"steps" not in KEY.decrypt(job.payload["encrypted"])
    job.replace_payload(KEY.decrypt(job.payload["encrypted"]))
    yield


async def resume_step_async(job):
    return [job.payload, await job.step("charge", lambda: "charged again"), await job.step("mail", lambda: job.payload)]


@pytest.mark.parametrize("hook", [decrypt, decrypt_async])
@pytest.mark.parametrize("handler", [sealed.resume_step, resume_step_async])
async def test_a_checkpoint_that_hooks_encrypted_resumes_and_is_saved_through_the_codec(handler, hook):
    app = App(codec=CODEC)
    app.around(hook, replaces_payload=True)
    app.task("q")(handler)
    async with open_test_node() as node:
        await store_half_done_job(node.client)
        (end,) = await node.work_off(app)
    assert (end.result, end.job.checkpoint) == ([CARD, "paid", CARD], {"steps": {"charge": "paid", "mail": CARD}})


async def test_a_pool_process_resumes_a_checkpoint_that_hooks_encrypted():
    async with served() as (node, client, _):
        app = App(node.url, wait_s=0.1, codec=CODEC)
        app.around(replaces_payload=True)(decrypt)
        app.on_enqueue(lambda job: None)  # A pool process could not import this hook, and does not need it.
        task = app.task("q", processes=True)(sealed.resume_step)
        job = await store_half_done_job(client)
        async with working(app):
            assert await task.wait(job.job_id, timeout_s=120) == [CARD, "paid", CARD]


@pytest.mark.parametrize("has_hook", [False, True])
async def test_a_worker_that_cannot_decode_a_checkpoint_does_not_repeat_its_steps(has_hook):
    app, charges = App(), []
    if has_hook:
        app.around(lambda job: (yield), replaces_payload=True)
    app.task("q")(lambda job: job.step_blocking("charge", lambda: charges.append(1)))
    async with open_test_node() as node:
        await store_half_done_job(node.client)
        (end,) = await node.work_off(app)
    assert (charges, end.status) == ([], "RETRYING") and "is encoded" in end.error["message"]


@pytest.mark.parametrize("caller", ["hook", "async hook", "handler"])
async def test_only_a_declared_hook_may_replace_the_payload(caller):
    app = App()
    app.around(lambda job: (yield), replaces_payload=True)
    if caller != "handler":
        app.around(decrypt if caller == "hook" else decrypt_async)
    app.task("q")(lambda job: caller == "handler" and job.replace_payload(1))
    async with open_test_node() as node:
        await node.client.jobs.create("q", encrypted(CARD))
        (end,) = await node.work_off(app)
    assert end.status == "RETRYING" and "@app.around(replaces_payload=True)" in end.error["message"]


async def test_an_app_whose_hooks_may_encrypt_does_not_start_without_a_codec():
    async with served() as (node, _, app):
        app.on_enqueue(lambda job: job.replace(payload=encrypted(job.payload)))
        app.around(decrypt, replaces_payload=True)
        app.task("q")(lambda job: None)
        for start in (app.serve, lambda: node.work_off(app)):
            with pytest.raises(ValueError, match=r"vault\.decrypt replaces payloads.*App\(codec=\.\.\.\)"):
                await asyncio.wait_for(start(), 60)


async def test_an_on_enqueue_hook_runs_only_where_a_job_is_enqueued():
    app, calls = App(codec=CODEC), []
    app.on_enqueue(lambda job: calls.append(job.payload))
    app.around(decrypt, replaces_payload=True)
    async with open_test_node() as node:
        await node.client.jobs.create_many([app.task("q")(sealed.resume_step).new(7)])
        assert ([end.status for end in await node.work_off(app)], calls) == (["SUCCEEDED"], [7])


async def test_a_create_is_recognised_as_a_repeat_of_one_that_hooks_encrypted():
    app = App(codec=CODEC)
    app.around(decrypt, replaces_payload=True)
    task = app.task("q")(lambda job: None)
    async with open_test_node() as node:
        job = await node.client.jobs.create("q", encrypted(CARD), idempotency_key="k")
        with app.using(node.client):
            assert (await task.create(CARD, idempotency_key="k")).job_id == job.job_id


async def test_on_dead_receives_the_decrypted_job():
    async with served() as (_, client, app):
        seen = asyncio.Queue()
        app.around(decrypt, replaces_payload=True)
        app.on_dead(lambda job: seen.put((job.payload, job.checkpoint)))

        @app.task("q")
        async def handle(job):
            raise Fatal("declined")

        await store_half_done_job(client)
        async with working(app), asyncio.timeout(60):
            assert await seen.get() == (CARD, {"steps": {"charge": "paid"}})
