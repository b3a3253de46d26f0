"""Pauses the real processes of an idle cluster for about one leader lease, just as a worker asks for a job."""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from tests.harness.process import NodeProcess
from wheelsched.client import Client
from wheelsched.core.errors import OutcomeUnknown, StaleLease, Unavailable

# This ends a leader lease, but rarely causes an election.
PAUSE_S: Final = 0.45
_POLL_AHEAD_S: Final = 0.03
# By then, the nodes have sent the reports that earlier requests caused. Those would repair a stall.
_QUIET_S: Final = 1.1


def run_job_after_pause(worker: Client, queue: str, paused: Sequence[NodeProcess], patience_s: float) -> float | None:
    """Pause some nodes, and poll for a job just before they continue. Return how long after that it started, or None if it did not."""
    time.sleep(_QUIET_S)
    with ThreadPoolExecutor(1) as pool:
        try:
            for node in paused:
                node.signal(signal.SIGSTOP)
            time.sleep(PAUSE_S - _POLL_AHEAD_S)
            running = pool.submit(run_job, worker, queue, patience_s)
            time.sleep(_POLL_AHEAD_S)
        finally:
            continued_at_s = time.monotonic()
            for node in paused:
                node.signal(signal.SIGCONT)
    started_at_s = running.result()
    return None if started_at_s is None else max(started_at_s - continued_at_s, 0)


def run_job(worker: Client, queue: str, patience_s: float) -> float | None:
    """Claim and complete one job. Return the monotonic time at which it arrived, or None if none did."""
    until_s = time.monotonic() + patience_s
    while (left_s := until_s - time.monotonic()) > 0:
        try:
            jobs = worker.claim(queue, wait_s=min(left_s, 30), lease_s=10)
        except (Unavailable, OutcomeUnknown):
            continue
        if jobs:
            started_at_s = time.monotonic()
            with suppress(StaleLease, Unavailable, OutcomeUnknown):
                worker.complete(jobs[0].lease_token)
            return started_at_s
    return None
