"""Generated outages after which only a new OAuth token works, in virtual time."""

import asyncio
import json
from random import Random

import pytest

from tests.harness.process import share
from tests.unit.executor.test_oauth import CLIENT, KEY
from tests.unit.executor.test_single_live_token import released_cache_class
from wheelsched.executor.oauth import OAuthTokenCache
from wheelsched.executor.oauth_rules import CallBegins, ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def count_dead_jobs(cache_class, seed):
    rng, loop = Random(seed), asyncio.get_running_loop()
    outage_s = rng.uniform(5, 300)
    repaired_at_s = loop.time() + outage_s

    async def issue(_tenant, _client):
        body = json.dumps({"access_token": str(loop.time()), "expires_in": 86_400})
        return await asyncio.sleep(0.02, CallbackHttpResponse(200, body.encode()))

    async def dies(route, delays_s):
        for attempt, delay_s in enumerate(delays_s, 1):
            await asyncio.sleep(delay_s)
            options = {"call": CallBegins(route, attempt == len(delays_s))} if cache_class is OAuthTokenCache else {}
            token = await asyncio.sleep(0.005, await cache.get(KEY, CLIENT, **options))
            status = 200 if float(token) >= repaired_at_s else 401
            if cache_class is OAuthTokenCache:
                cache.on_response(KEY, ReceiverResponded(token, route, status))
            elif status == 401:
                cache.on_rejected(KEY, token)
            if status == 200:
                return False
        return True

    cache, jobs = cache_class(issue), []
    for _ in range(rng.randint(1, 30)):
        due_s = rng.uniform(0, 2 * outage_s)
        retry_count = 6 if due_s < outage_s else rng.randrange(3)
        jobs.append(dies(rng.choice("abc"), [due_s, *(rng.uniform(0, 10 * 2**retry) for retry in range(retry_count))]))
    return sum(await asyncio.gather(*jobs))


async def test_no_job_dies_in_an_outage_that_all_survived_before_there_was_a_pause():
    released, seeds = released_cache_class(), range(share(600))
    survived = [seed for seed in seeds if not await count_dead_jobs(released, seed)]
    print(f"all jobs survived {len(survived)} of {len(seeds)} outages before")
    assert len(survived) > len(seeds) / 2
    assert [seed for seed in survived if await count_dead_jobs(OAuthTokenCache, seed)] == []
