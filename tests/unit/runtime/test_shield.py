"""Shielded work outlives its caller, and its error then goes unreported."""

import asyncio
import gc

import pytest

from wheelsched.runtime.shield import shield


async def fail(log):
    await asyncio.sleep(0)
    log.append("ran")
    raise LookupError


async def test_the_caller_gets_the_result_the_error_or_the_cancellation():
    assert await shield(asyncio.sleep(0, 7)) == 7
    with pytest.raises(LookupError):
        await shield(fail([]))
    waiting = shield(work := asyncio.Future())
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting


@pytest.mark.blocking_allowed
async def test_an_error_after_the_caller_has_left_is_not_reported(monkeypatch):
    log = []
    gc.collect()
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", log.append)
    shield(fail(log)).cancel()
    for _ in range(5):
        await asyncio.sleep(0)
    gc.collect()
    assert log == ["ran"]
