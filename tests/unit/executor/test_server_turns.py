"""Who gets the next new connection to a server."""

import asyncio
import random
from collections import Counter

import pytest

from wheelsched.executor.connections.server_turns import ServerBusy, ServerTurn, ServerTurns


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize(("arrivals", "order"), [("AAABBC", "ABCABA"), ("aabC", "Caba"), ("aA", "Aa")])
async def test_precise_calls_go_first_and_tenants_take_turns(arrivals, order):
    """Each letter is a tenant's call. Capitals are precise."""
    turns, served = ServerTurns(1), []

    async def call(letter):
        await turns.acquire(turn := ServerTurn("server", letter.lower(), yields=letter.islower()), wait_s=None)
        served.append(letter)
        turns.release(turn)

    await turns.acquire(first := ServerTurn("server", "first"), wait_s=None)
    calls = asyncio.gather(*map(call, arrivals))
    await settle()
    turns.release(first)
    await calls
    assert "".join(served) == order


@pytest.mark.parametrize("seed", range(20))
async def test_no_turn_is_lost_or_left_unused_whenever_calls_give_up(seed):
    turns, rng, held, waiting, calls, errors = ServerTurns(6), random.Random(seed), Counter(), Counter(), [], []

    async def call(server, tenant):
        waiting[server, tenant] += 1
        try:
            await turns.acquire(turn := ServerTurn(server, tenant, yields=rng.random() < 0.5), wait_s=rng.choice([None, None, 0]))
        except ServerBusy:
            return
        finally:
            waiting[server, tenant] -= 1
        held.update([server, (server, tenant)])
        try:
            await asyncio.Event().wait()
        finally:
            held.subtract([server, (server, tenant)])
            turns.release(turn)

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


async def shake_hands(turns, tenant, name, respond):
    """Hold a turn until the server has responded, and return how long that took in all."""
    loop, turn = asyncio.get_running_loop(), ServerTurn("server", tenant, name)
    began_s = loop.time()
    await turns.acquire(turn, wait_s=None)
    turn.has_succeeded = await respond()
    turns.release(turn)
    return loop.time() - began_s


@pytest.mark.virtual_time
@pytest.mark.parametrize("tenant_count", [1, 30])
@pytest.mark.parametrize("after_s", [0.1, 5, 30.1])
async def test_a_healthy_name_is_served_within_two_seconds_beside_frozen_ones(tenant_count, after_s):
    turns = ServerTurns(256, 128)
    names = sorted(f"t{number % tenant_count}" for number in range(600))
    frozen = asyncio.gather(*(shake_hands(turns, name, name, lambda: asyncio.sleep(30, False)) for name in names))
    await asyncio.sleep(after_s)
    assert max(await asyncio.gather(*(shake_hands(turns, "t0", "healthy", lambda: asyncio.sleep(0.1, True)) for _ in range(100)))) < 2
    await frozen
    assert not turns._servers


@pytest.mark.virtual_time
@pytest.mark.parametrize(("each_s", "backlog_max"), [(0.5, 8), (5, 12)])
async def test_many_names_do_not_flood_one_slow_server(each_s, backlog_max):
    turns, worker, backlogs = ServerTurns(8, 4), asyncio.Lock(), [0]

    async def respond():
        backlogs.append(backlogs[-1] + 1)
        async with worker:
            await asyncio.sleep(each_s)
        backlogs.append(backlogs[-1] - 1)
        return True

    await asyncio.gather(*(shake_hands(turns, f"t{number}", f"t{number}", respond) for number in range(50)))
    assert max(backlogs) == backlog_max
