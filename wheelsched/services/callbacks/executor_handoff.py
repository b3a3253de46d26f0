"""Hands an executor the callbacks of the groups that this node leads, and records its results. It is independent of the transport."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from wheelsched.core.clock import Rng
from wheelsched.core.errors import NotFound, StaleLease
from wheelsched.model.commands import AnyCommand, Complete, ExpireAttempt, ReleaseLease, Reply
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.runtime.metrics import Metrics
from wheelsched.scheduler.callbacks.callback_queue import CallbackJobDispatcher
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.scheduler.running.leases import Beat, HeartbeatReply

# A callback without a heartbeat for this long is forgotten. An executor sends one at least every 15 s.
SILENT_S_MAX: Final = 60.0
CHECK_INTERVAL_S: Final = 1.0
ADDRESS_REFUSED: Final = "address-refused"  # an error type
_RESPONSE_KINDS: Final = ("", "http-status", "redirect")  # the error types of calls that got a response
_PROBE_MESSAGE_LENGTH_MAX: Final = 100


class CallbackResult(msgspec.Struct, frozen=True, gc=False):
    """The result of one HTTP callback. `endpoint` says what the result shows about the health of the server that was called."""

    job_id: bytes
    attempt: int
    fencing: int
    outcome: int
    error: bytes  # JSON, as in `Complete`
    result: bytes
    retry_after_ms: int
    endpoint: CircuitBreakerCallOutcome
    kind: str = ""  # `type` of the error
    message: str = ""  # the error's message, which operators see as the target's last error
    sent_at_s: float | None = None  # Unix time
    rewritten_to: str = ""  # the field of that name in the error


class CommandProposer(Protocol):
    """The part of `Node` that this service needs: it sends commands and heartbeats to the leaders of their groups."""

    rng: Rng

    async def propose_many(self, commands: Sequence[AnyCommand]) -> list[Reply]: ...

    async def heartbeat_many(self, beats: Sequence[Beat]) -> list[HeartbeatReply]: ...

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None: ...


class CallbackExecutorSession:
    """Handles the claims, heartbeats and results of one executor, the child process that sends HTTP callbacks.

    The service also tracks which callbacks the executor has in flight.
    """

    def __init__(
        self, proposer: CommandProposer, callbacks: CallbackJobDispatcher, metrics: Metrics, propose_later: Callable[[ExpireAttempt], None]
    ) -> None:
        """Create the service. `propose_later` proposes a command in the background and retries until it is applied."""
        self._give_back = proposer.give_back
        self._proposer = proposer
        self._callbacks = callbacks
        self._metrics = metrics
        self._propose_later = propose_later
        # Callbacks in flight: (job id, fencing token) -> (attempt, when the executor last claimed or renewed it).
        self._held: dict[tuple[bytes, int], tuple[int, float]] = {}
        self._checked_at_s = 0.0
        self._uncounted: set[tuple[bytes, int]] = set()  # failed probes whose release is not in the log yet
        self.request_count = 0  # grows while the executor is responsive

    async def claim(self, *, jobs_max: int, wait_ms: int, worker: str, precise_only: bool = False) -> list[ClaimedJob]:
        """Lease callback jobs for the executor (see `CallbackJobDispatcher.claim`) and track them as in flight."""
        self._end_forgotten()
        jobs = await self._callbacks.claim(jobs_max=jobs_max, wait_ms=wait_ms, worker=worker, precise_only=precise_only)
        now_s = time.monotonic()
        for job in jobs:
            self._held[job.state.job_id, job.state.fencing] = (job.state.attempt, now_s)
        return jobs

    def beat_ms_of(self, job: ClaimedJob) -> int:
        """Return the period of the beat for which a claimed callback's success may wait, or 0 if it must be reported at once."""
        return self._callbacks.beat.period_ms if self._callbacks.may_end_on_beat(job.state.job_id, job.state.fencing) else 0

    async def heartbeat_many(self, tokens: Sequence[tuple[bytes, int, int]]) -> list[HeartbeatReply]:
        """Renew the leases of callbacks, each given as (job id, attempt, fencing token).

        A callback whose lease is stale is no longer tracked, because the executor aborts its request.
        """
        replies = await self._proposer.heartbeat_many([(*token, None, None) for token in tokens])
        now_s = time.monotonic()
        for (job_id, attempt, fencing), reply in zip(tokens, replies, strict=True):
            if reply.refusal == StaleLease.code:
                self._finish_request(job_id, fencing)
            elif (job_id, fencing) in self._held:
                self._held[job_id, fencing] = (attempt, now_s)
        return replies

    def on_sent(self, job_id: bytes, fencing: int, sent_at_s: float) -> None:
        """Note the Unix time at which a callback's request was sent."""
        self._callbacks.on_sent(job_id, fencing, max(round((time.time() - sent_at_s) * 1000), 0))

    def on_running(self, job_id: bytes, fencing: int) -> None:
        """Note that a callback has a connection, and is waiting for its response."""
        self._callbacks.on_running(job_id, fencing)

    def on_connecting(self, job_id: bytes, fencing: int) -> None:
        """Note that a callback still has no connection, a second or more after it began."""
        self._callbacks.record_reachability(job_id, fencing, is_reached=False)

    def on_waiting_for_token(self, job_id: bytes, fencing: int) -> None:
        """Note that a callback still has no OAuth token, and so no connection, about a second after it began."""
        self._callbacks.on_waiting_for_token(job_id, fencing)
        self.on_connecting(job_id, fencing)

    def _end_forgotten(self) -> None:
        """Stop counting a callback as in flight if the executor has sent no heartbeat for it in `SILENT_S_MAX` seconds.

        The executor may have given up on reporting the result. The number of callbacks in flight is limited, so without this cleanup the
        callback would count against that limit for ever.
        """
        now_s = time.monotonic()
        if now_s - self._checked_at_s >= CHECK_INTERVAL_S:
            self._checked_at_s = now_s
            for job_id, fencing in [key for key, (_, heard_s) in self._held.items() if now_s - heard_s > SILENT_S_MAX]:
                self._finish_request(job_id, fencing)

    async def complete_many(self, ends: Sequence[CallbackResult]) -> list[Reply]:
        """Record the results of callbacks and return the replies in order.

        A probe is a callback sent to test whether a target has recovered. One that finds the target unavailable does not count as an
        attempt, so its job is released instead of completed, and keeps its start deadline. The same goes for a call without a token.
        """
        may_wait = all(end.outcome == Outcome.SUCCEEDED and self._callbacks.may_end_on_beat(end.job_id, end.fencing) for end in ends)
        commands: list[AnyCommand] = []
        for end in ends:
            counts = self._end(end)
            if counts:
                commands.append(
                    Complete(
                        end.job_id,
                        end.attempt,
                        end.fencing,
                        end.outcome,
                        self._proposer.rng.getrandbits(32),
                        end.error,
                        end.result,
                        end.retry_after_ms,
                    )
                )
            else:
                commands.append(ReleaseLease(end.job_id, end.attempt, end.fencing, undelivered=True, error=_probe_error(end)))
        if may_wait:
            await self._callbacks.beat.wait()
        replies = await self._proposer.propose_many(commands)
        for end, reply in zip(ends, replies, strict=True):
            if reply.refusal in ("", StaleLease.code, NotFound.code):  # otherwise the executor reports the result again
                self._uncounted.discard((end.job_id, end.fencing))
        self._metrics.stale_completions += sum(reply.refusal == StaleLease.code for reply in replies)
        return replies

    def _end(self, end: CallbackResult) -> bool:
        """Update the circuit breaker and metrics with a callback's result. Return whether the call uses up one of the job's attempts."""
        self._metrics.callback_addresses_refused += end.kind == ADDRESS_REFUSED
        key = (end.job_id, end.fencing)
        if end.sent_at_s is not None:
            self.on_sent(*key, end.sent_at_s)
        if (is_reached := end.kind in _RESPONSE_KINDS) or end.endpoint is CircuitBreakerCallOutcome.UNAVAILABLE:
            self._callbacks.record_reachability(*key, is_reached=is_reached)
        counts = self._finish_request(*key, end.endpoint, retry_after_ms=end.retry_after_ms, error=end.message, error_type=end.kind)
        counts = counts and key not in self._uncounted
        if not counts:
            self._uncounted.add(key)
        self._metrics.callbacks[end.outcome if counts else Outcome.RELEASED] += 1
        return counts

    def _finish_request(
        self,
        job_id: bytes,
        fencing: int,
        endpoint: CircuitBreakerCallOutcome = CircuitBreakerCallOutcome.UNKNOWN,
        *,
        retry_after_ms: int = -1,
        error: str = "",
        error_type: str = "",
    ) -> bool:
        counts, took_ms = self._callbacks.end(job_id, fencing, endpoint, retry_after_ms=retry_after_ms, error=error, error_type=error_type)
        if self._held.pop((job_id, fencing), None) is not None:
            self._metrics.callback_time.observe(took_ms / 1000)
        return counts

    async def release(self, job_id: bytes, attempt: int, fencing: int, *, delay_ms: int = 0, error: bytes = b"") -> Reply:
        """Release a job whose request was never sent, without using up an attempt. Unless it has a delay, its start deadline stays."""
        self._finish_request(job_id, fencing)
        self._metrics.callbacks[Outcome.RELEASED] += 1
        command = ReleaseLease(job_id, attempt, fencing, error=error, undelivered=True, delay_ms=delay_ms)
        (reply,) = await self._proposer.propose_many((command,))
        return reply

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """Release claimed jobs whose response never reached the executor. This runs in the background and uses up no attempt."""
        for job in jobs:
            self._held.pop((job.state.job_id, job.state.fencing), None)
        self._give_back(jobs)

    def end_all(self) -> int:
        """End all attempts of an executor that has exited, as if their leases had expired. Return how many there were."""
        held, self._held = self._held, {}
        self._uncounted.clear()
        for (job_id, fencing), (attempt, _) in held.items():
            self.abandon(job_id, attempt, fencing)
        return len(held)

    def abandon(self, job_id: bytes, attempt: int, fencing: int) -> None:
        """End an attempt that no executor will report, as if its lease had expired."""
        self._held.pop((job_id, fencing), None)
        self._callbacks.end(job_id, fencing)
        self._metrics.callbacks[Outcome.LEASE_EXPIRED] += 1
        self._propose_later(ExpireAttempt(job_id, attempt, fencing, int(Outcome.LEASE_EXPIRED), self._proposer.rng.getrandbits(32)))


def _probe_error(end: CallbackResult) -> bytes:
    """Return the JSON error to store for a failed circuit breaker probe: the type, a truncated message and any new origin.

    The response body is left out to save space, because a job's history keeps the errors of its newest 100 probes.
    """
    error = {"type": end.kind, "message": end.message[:_PROBE_MESSAGE_LENGTH_MAX]}
    if end.rewritten_to:
        error["rewritten_to"] = end.rewritten_to
    return msgspec.json.encode(error)
