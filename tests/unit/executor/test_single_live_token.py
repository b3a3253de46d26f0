"""Executors that share a client of a token server which revokes a token when it issues the next, in virtual time."""

import asyncio
import json
from random import Random
from statistics import mean

import pytest

from tests.harness.process import share
from tests.unit.executor.test_oauth import CLIENT, KEY
from wheelsched.executor.oauth import OAuthTokenCache
from wheelsched.executor.oauth_rules import ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
JOB_COUNT = 1_500
# For each rate of jobs, the most 401s and dead jobs in an average run. They are a little above those of a cache that never pauses for
# longer than a second.
BOUNDS = {0.1: (1_000, 0), 2: (1_000, 3), 30: (2_850, 140), 200: (4_600, 230)}


async def run_jobs(executor_count, rate_per_s, route_count, seed=0):
    """Run jobs with six attempts each. Return how many calls got 401, and how many jobs died."""
    live = rejected_count = 0

    async def issue(_tenant, _client):
        nonlocal live
        live += 1
        return await asyncio.sleep(0.02, CallbackHttpResponse(200, json.dumps({"access_token": str(live), "expires_in": 100}).encode()))

    async def dies(number):
        nonlocal rejected_count
        rng = Random(seed * JOB_COUNT + number)
        cache, route = rng.choice(caches), str(rng.randrange(route_count))
        await asyncio.sleep((number + rng.random() / 2) / rate_per_s)
        for attempt in range(6):
            token = await asyncio.sleep(0.005, await cache.get(KEY, CLIENT))
            status = 200 if token == str(live) else 401
            cache.on_response(KEY, ReceiverResponded(token, route, status))
            if status == 200:
                return False
            rejected_count += 1
            await asyncio.sleep(rng.uniform(0, 2**attempt))
        return True

    caches = [OAuthTokenCache(issue) for _ in range(executor_count)]
    dead_count = sum(await asyncio.gather(*map(dies, range(JOB_COUNT))))
    return rejected_count, dead_count


@pytest.mark.parametrize("route_count", [1, 20, pytest.param(10**6, marks=pytest.mark.soak)])
@pytest.mark.parametrize("rate_per_s", [0.1, 2, pytest.param(30, marks=pytest.mark.soak), pytest.param(200, marks=pytest.mark.soak)])
async def test_three_executors_that_revoke_each_others_tokens_lose_few_calls_and_jobs(rate_per_s, route_count):
    runs = [await run_jobs(3, rate_per_s, route_count, seed) for seed in range(share(6))]
    rejected_count, dead_count = map(mean, zip(*runs, strict=True))
    rejected_max, dead_max = BOUNDS[rate_per_s]
    assert rejected_count <= rejected_max and dead_count <= dead_max


async def test_a_lone_executor_sends_no_call_with_a_token_that_its_own_renewal_revokes():
    assert await run_jobs(1, 2, 1) == (0, 0)
