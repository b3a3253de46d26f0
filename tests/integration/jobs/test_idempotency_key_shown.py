"""A job's `idempotency_key` is the one that its handler got."""

from tests.harness.node import open_test_node


async def test_a_job_shows_the_key_of_its_claims_however_it_became_due():
    async with open_test_node() as node:
        client, jobs = node.client, node.client.jobs
        moved = await jobs.create("q", delay_s=60)
        await jobs.set(moved.job_id, delay_s=600)
        await jobs.create("flows", tasks={"first": {"queue": "q"}, "later": {"queue": "q", "after": ["first"]}})
        parent = await jobs.create("q", wait_for_children=True)
        await jobs.create("q", parent=parent.job_id)
        await jobs.close(parent.job_id)
        await node.advance(s=5)
        assert (await jobs.run(moved.job_id)).idempotency_key is None
        keys = {}
        for _ in range(5):
            await node.advance(s=1)
            (claimed,) = await client.claim("q")
            keys[claimed.job_id] = claimed.idempotency_key
            await client.complete(claimed.lease_token, "fatal_failure" if claimed.job_id == moved.job_id else "succeeded")
        await jobs.redrive(moved.job_id)
        assert {job.job_id: job.idempotency_key for job in (await jobs.list(queue="q")).items} == keys
