"""Measures the delays between a job's attempts on a test node."""


async def measure_delays_s(node, queue="q"):
    """Fail the queue's one job until it is DEAD, claiming each retry when it is due, and return the delays in seconds."""
    delays_s = []
    while True:
        (claimed,) = await node.client.claim(queue)
        ended = await node.client.complete(claimed.lease_token, "retryable_failure")
        if ended.status == "DEAD":
            return delays_s
        due_at = (await node.client.jobs.get(claimed.job_id)).next_attempt_at
        delay_ms = round(due_at.timestamp() * 1000) - node.now_ms if due_at else 0
        delays_s.append(delay_ms / 1000)
        await node.advance(ms=delay_ms)
