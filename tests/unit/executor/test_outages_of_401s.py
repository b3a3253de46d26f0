"""Generated outages after which only a new OAuth token works, in virtual time."""

import asyncio
import json
from random import Random

import pytest

from tests.harness.process import share
from tests.unit.executor.test_oauth import CLIENT, KEY
from wheelsched.executor.oauth import OAuthTokenCache
from wheelsched.executor.oauth_rules import CallBegins, ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def count_dead_jobs(seed):
    rng, loop = Random(seed), asyncio.get_running_loop()
    outage_s = rng.uniform(5, 300)
    repaired_at_s = loop.time() + outage_s

    async def issue(_tenant, _client):
        body = json.dumps({"access_token": str(loop.time()), "expires_in": 86_400})
        return await asyncio.sleep(0.02, CallbackHttpResponse(200, body.encode()))

    async def dies(route, delays_s):
        for attempt, delay_s in enumerate(delays_s, 1):
            await asyncio.sleep(delay_s)
            token = await asyncio.sleep(0.005, await cache.get(KEY, CLIENT, call=CallBegins(route, attempt == len(delays_s))))
            status = 200 if float(token) >= repaired_at_s else 401
            cache.on_response(KEY, ReceiverResponded(token, route, status))
            if status == 200:
                return False
        return True

    cache, jobs = OAuthTokenCache(issue), []
    for _ in range(rng.randint(1, 30)):
        due_s = rng.uniform(0, 2 * outage_s)
        retry_count = 6 if due_s < outage_s else rng.randrange(3)
        jobs.append(dies(rng.choice("abc"), [due_s, *(rng.uniform(0, 10 * 2**retry) for retry in range(retry_count))]))
    return sum(await asyncio.gather(*jobs))


async def test_pausing_the_renewals_kills_no_more_jobs_than_renewing_every_second():
    """A job dies if all its attempts fall into the outage. A cache that renews every second loses one in 19% to 21% of these outages."""
    seeds = range(share(600))
    assert len([seed for seed in seeds if await count_dead_jobs(seed)]) <= 0.18 * len(seeds)
