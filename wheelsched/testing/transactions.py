"""Lets a handler that an asynchronous call runs take part in the database transaction of a Django test.

A connection belongs to one thread. Django runs an `async def` test on another thread, and `sync_to_async` leads back to the test's own.
Under `asyncio.run`, the test's thread is busy with the loop, so its connections are lent to the thread of `sync_to_async`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from wheelsched.testing.threads import has_test_thread, using_asgiref_thread


@asynccontextmanager
async def joining_test_transaction() -> AsyncIterator[None]:
    """Make the handlers that start in the block use the connections on which a Django test has a transaction, if there are any."""
    async with AsyncExitStack() as stack:
        if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured and not has_test_thread():
            await _join(stack)
        yield


async def _join(stack: AsyncExitStack) -> None:
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    if lent := _find_transactions_outside_loop():
        await stack.enter_async_context(ThreadSensitiveContext())
        await sync_to_async(_borrow)(lent)
        stack.push_async_callback(sync_to_async(_give_back), lent)
    if lent or await sync_to_async(_find_transactions)():
        stack.enter_context(using_asgiref_thread())


def _find_transactions() -> list[Any]:
    from django.db import connections

    return [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]


def _find_transactions_outside_loop() -> list[Any]:
    """Return the transactions that this thread began before its loop. Django hides those connections while a loop is running."""
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(None)
    try:
        return _find_transactions()
    finally:
        asyncio._set_running_loop(loop)


def _borrow(lent: Sequence[Any]) -> None:
    from django.db import connections

    for connection in lent:
        connection.inc_thread_sharing()
        connections[connection.alias] = connection


def _give_back(lent: Sequence[Any]) -> None:
    from django.db import connections

    for connection in lent:
        del connections[connection.alias]
        connection.dec_thread_sharing()
