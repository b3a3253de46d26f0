"""The heartbeat thread's wait does not count the time in which the machine was suspended."""

import threading
from unittest.mock import Mock

from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.leasing import heartbeats

HOUR_MS = 3_600_000


def test_a_claim_after_a_suspension_is_confirmed_at_once_although_the_thread_is_still_waiting(monkeypatch):
    async def respond(*_, body, timeout_s):
        return Mock(body='{"results": [{"status": 200}]}')

    now_ms, is_waiting, is_confirmed = 0, threading.Event(), threading.Event()
    monkeypatch.setattr(heartbeats, "mono_ms", lambda: now_ms)
    monkeypatch.setattr(BlockingTransport, "call", respond)
    owner = Mock(on_lease_confirmed=lambda _: is_confirmed.set())
    beats = heartbeats.Heartbeats(["http://127.0.0.1:1"], lease_ms=HOUR_MS, owner=owner)
    wait = beats._wake.wait
    beats._wake.wait = lambda seconds: is_waiting.set() or wait(seconds)
    beats.add(["before"], expires_at_ms=HOUR_MS)
    beats.start()
    try:
        assert is_waiting.wait(20)
        now_ms = 9 * HOUR_MS
        beats.add(["after"], expires_at_ms=now_ms + HOUR_MS, claim_age_ms=now_ms)
        assert is_confirmed.wait(20)
        assert beats.is_held("after") and not beats.is_held("before")
    finally:
        beats.stop()
        beats._thread.join()
