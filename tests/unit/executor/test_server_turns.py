"""Who gets the next new connection to a server."""

import asyncio
import random
from collections import Counter

import pytest

from wheelsched.executor.connections.server_turns import ServerBusy, ServerTurns


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize(("arrivals", "order"), [("AAABBC", "ABCABA"), ("aabC", "Caba"), ("aA", "Aa")])
async def test_precise_calls_go_first_and_tenants_take_turns(arrivals, order):
    """Each letter is a tenant's call. Capitals are precise."""
    turns, served = ServerTurns(1), []

    async def call(letter):
        await turns.acquire("server", letter.lower(), yields=letter.islower(), wait_s=None)
        served.append(letter)
        turns.release("server", letter.lower())

    await turns.acquire("server", "first", yields=False, wait_s=None)
    calls = asyncio.gather(*map(call, arrivals))
    await settle()
    turns.release("server", "first")
    await calls
    assert "".join(served) == order


@pytest.mark.parametrize("seed", range(20))
async def test_no_turn_is_lost_or_left_unused_whenever_calls_give_up(seed):
    turns, rng, held, waiting, calls, errors = ServerTurns(6), random.Random(seed), Counter(), Counter(), [], []

    async def call(server, tenant):
        waiting[server, tenant] += 1
        try:
            await turns.acquire(server, tenant, yields=rng.random() < 0.5, wait_s=rng.choice([None, None, 0]))
        except ServerBusy:
            return
        finally:
            waiting[server, tenant] -= 1
        held.update([server, (server, tenant)])
        try:
            await asyncio.Event().wait()
        finally:
            held.subtract([server, (server, tenant)])
            turns.release(server, tenant)

    for _ in range(100):
        calls += [asyncio.create_task(call(rng.choice("xy"), rng.choice("aaabcdefg"))) for _ in range(rng.randrange(6))]
        ended = [calls.pop(rng.randrange(len(calls))) for _ in range(min(rng.randrange(5), len(calls)))]
        for task in ended:
            task.cancel()
        errors += await asyncio.gather(*ended, return_exceptions=True)
        await settle()
        assert all(count <= (3 if isinstance(key, tuple) else 6) for key, count in held.items())
        assert all(held[server, tenant] >= 6 - held[server] for server, tenant in +waiting)
    for task in calls:
        task.cancel()
    errors += await asyncio.gather(*calls, return_exceptions=True)
    assert not any(isinstance(error, Exception) for error in errors)
    assert not turns._servers
