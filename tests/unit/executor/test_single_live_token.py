"""Executors that share a client of a token server which revokes a token when it issues the next, in virtual time."""

import asyncio
import json
import runpy
from random import Random

import pytest

from tests.harness.process import share
from tests.harness.releases import release_tree
from tests.unit.executor.test_oauth import CLIENT, KEY
from wheelsched.executor.oauth import OAuthTokenCache
from wheelsched.executor.oauth_rules import ReceiverResponded
from wheelsched.executor.outcomes import CallbackHttpResponse

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
JOB_COUNT = 1_500


def released_cache_class():
    return runpy.run_path(str(release_tree("66ac82d8") / "wheelsched/executor/oauth.py"))["OAuthTokenCache"]


async def run_jobs(cache_class, executor_count, rate_per_s, route_count, seed=0):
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
            if cache_class is OAuthTokenCache:
                cache.on_response(KEY, ReceiverResponded(token, route, status))
            elif status == 401:
                cache.on_rejected(KEY, token)
            if status == 200:
                return False
            rejected_count += 1
            await asyncio.sleep(rng.uniform(0, 2**attempt))
        return True

    caches = [cache_class(issue) for _ in range(executor_count)]
    dead_count = sum(await asyncio.gather(*map(dies, range(JOB_COUNT))))
    return rejected_count, dead_count


@pytest.mark.parametrize("route_count", [1, 20, pytest.param(10**6, marks=pytest.mark.soak)])
@pytest.mark.parametrize("rate_per_s", [0.1, 2, pytest.param(30, marks=pytest.mark.soak), pytest.param(200, marks=pytest.mark.soak)])
async def test_three_executors_do_as_well_as_the_release_that_never_paused_for_longer_than_a_second(rate_per_s, route_count):
    released = released_cache_class()
    totals = []
    for cache_class in (released, OAuthTokenCache):
        runs = [await run_jobs(cache_class, 3, rate_per_s, route_count, seed) for seed in range(share(6))]
        totals.append([sum(counts) for counts in zip(*runs, strict=True)])
    before, now = totals
    print(f"401s and dead jobs: {before} before, {now} now")
    assert now[0] <= before[0] and now[1] <= before[1]


async def test_a_lone_executor_sends_no_call_with_a_token_that_its_own_renewal_revokes():
    assert await run_jobs(OAuthTokenCache, 1, 2, 1) == (0, 0)
