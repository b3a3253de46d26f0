"""The scenarios. Each waits for conditions. The only deadline that a worker must meet, apart from the suite's patience, is its lease."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from sdk.conformance.proxy import RETRY_AFTER_S, Effect
from sdk.conformance.rules import Rule, RuleBroken, require
from sdk.conformance.trial import Timing, Trial
from wheelsched.client.lost_results import RESULT_REFUSED
from wheelsched.core.attempt_headers import CHECKPOINT_NUMBER_HEADER
from wheelsched.core.errors import JobFinished, StaleLease
from wheelsched.core.limits import ENFORCES_TIMEOUTS_HEADER

Play = Callable[[Trial], Awaitable[None]]

# A stalled machine can cost a correct worker a short lease. So a scenario that needs one has a second, slower timing, which is used if the
# first fails. All other scenarios have a lease that outlasts them.
LONG_LEASE: Final = (Timing(lease_s=600, patience_s=25),)
SHORT_LEASE: Final = (Timing(lease_s=2, patience_s=5), Timing(lease_s=10, patience_s=30))
SHORT_TIMEOUT: Final = (Timing(lease_s=600, patience_s=5, job_timeout_s=1), Timing(lease_s=600, patience_s=30, job_timeout_s=10))
# An election can lose a claim, whose job then waits for its lease to expire.
ELECTION: Final = (Timing(lease_s=12, patience_s=20), Timing(lease_s=30, patience_s=45))
# The lease leaves time for one request to time out.
SILENCE: Final = (Timing(lease_s=5, patience_s=10), Timing(lease_s=15, patience_s=30))
MANY_RETRIES: Final = (Timing(lease_s=600, patience_s=60),)
# A stall between two signals makes the second look deliberate, and longer times would not help.
THREE_TRIES: Final = LONG_LEASE * 3
SIGNAL_GAP_S: Final = 0.1
ERROR_PAGES: Final = (Effect.REJECT_401, Effect.REJECT_403, Effect.REJECT_404)
# How long to watch for a handler that must not start.
HANDLER_START_S: Final = 0.3


@dataclass(frozen=True)
class Scenario:
    play: Play
    timings: tuple[Timing, ...]


SCENARIOS: Final[dict[str, Scenario]] = {}


def scenario(timings: tuple[Timing, ...] = LONG_LEASE) -> Callable[[Play], Play]:
    """Register the decorated function under its name, with hyphens for underscores."""

    def register(play: Play) -> Play:
        SCENARIOS[play.__name__.replace("_", "-")] = Scenario(play, timings)
        return play

    return register


@contextmanager
def lease_required() -> Iterator[None]:
    """Blame the worker if the suite cannot act on a running job because its lease has just expired."""
    try:
        yield
    except (JobFinished, StaleLease) as error:
        raise RuleBroken(Rule.SEND_HEARTBEATS, f"the attempt ended while its handler was running: {error}") from None


@scenario()
async def success(trial: Trial) -> None:
    await trial.connect()
    values = [{"to": "ada", "tags": [1, 2.5, True, None]}, 'é \N{ROCKET} "quoted" \\ \n', 0, False, "", [], None]
    # More jobs than slots are waiting at the start, so that one claim returns several and the worker has to claim again.
    job_ids = [await trial.enqueue({"action": "echo", "value": value}) for value in values]
    await trial.start_worker()
    for job_id, value in zip(job_ids, values, strict=True):
        await trial.wait_result(Rule.REPORT_SUCCESS, job_id, value)
    await trial.echo(Rule.KEEP_CLAIMING)


@scenario()
async def failure(trial: Trial) -> None:
    rule, message = Rule.REPORT_FAILURE, "out of paper"
    await trial.connect()
    await trial.start_worker()
    for action, expected, status in (("fail", "retryable_failure", "SUCCEEDED"), ("fatal", "fatal_failure", "DEAD")):
        job_id = await trial.enqueue({"action": action, "message": message, "times": 1}, max_attempts=2)
        await trial.wait_final(rule, job_id, status)
        first = (await trial.client.jobs.attempts(job_id))[0]
        require(first.outcome == expected, rule, f"the action {action} was reported as {first.outcome}, instead of {expected}")
        require(message in json.dumps(first.error), rule, f"the error {first.error!r:.200} lacks the handler's message {message!r}")
    job_id = await trial.enqueue({"action": "fail", "message": message, "times": 1, "crash": True}, max_attempts=2)
    await trial.wait_result(Rule.ISOLATE_HANDLERS, job_id, 2)


@scenario(SHORT_LEASE)
async def heartbeats(trial: Trial) -> None:
    await trial.connect()
    await trial.start_worker()
    job = await trial.start_held_job(Rule.SEND_HEARTBEATS)
    first = await trial.wait_heartbeat(Rule.SEND_HEARTBEATS, job, "a heartbeat")
    lease_end_s = first.received_at_s + trial.timing.lease_s
    await trial.wait_heartbeat(Rule.SEND_HEARTBEATS, job, "the job to outlast its lease", lambda call: call.received_at_s > lease_end_s)
    await trial.wait_heartbeat_after(Rule.RETRY_HEARTBEATS, job, Effect.REJECT_ITEMS, "a 503")
    for effect in ERROR_PAGES:
        await trial.wait_heartbeat_after(Rule.RETRY_HEARTBEATS, job, effect, "a proxy's error page")
    await trial.finish(Rule.RETRY_HEARTBEATS, job)


@scenario(SHORT_LEASE)
async def lost_lease(trial: Trial) -> None:
    rule = Rule.STOP_ON_STALE_LEASE
    await trial.connect()
    await trial.start_worker(slots=1)
    job = await trial.start_held_job(rule)
    with lease_required():
        await trial.client.release(job.token, delay_s=3600)
    # A worker that ignores the 409 still stops when its own count of the lease runs out, so only an earlier stop proves anything.
    lease_end_s = job.claimed_at_s + trial.timing.lease_s
    await trial.wait(rule, "the handler to be stopped", lambda: job.hold.stopped or time.monotonic() > lease_end_s)
    was_stopped_in_time = time.monotonic() <= lease_end_s
    statuses = [call.status for call in trial.proxy.find("heartbeat", job.token)]
    require(
        409 in statuses,
        Rule.SEND_HEARTBEATS,
        f"the worker stopped sending heartbeats, or sent none, on a lease of {trial.timing.lease_s} s",
    )
    require(was_stopped_in_time, rule, "a heartbeat got 409, but the handler ran on for the rest of the lease")
    await trial.echo(Rule.KEEP_CLAIMING)


@scenario(SHORT_LEASE)
async def partition(trial: Trial) -> None:
    rule = Rule.STOP_ON_EXPIRY
    await trial.connect()
    await trial.start_worker(slots=1)
    job = await trial.start_held_job(rule)
    await trial.wait_heartbeat(rule, job, "a heartbeat")
    trial.proxy.inject("heartbeat", Effect.STALL)
    await trial.wait_stopped(rule, job, f"its lease of {trial.timing.lease_s} s ran out with no response to its heartbeats")
    was_told = any(call.status == 409 for call in trial.proxy.find("heartbeat", job.token))
    require(not was_told, Rule.SEND_HEARTBEATS, "the lease expired while the node was still reachable")
    await trial.echo(Rule.KEEP_CLAIMING)


@scenario(SHORT_LEASE)
async def late_claim(trial: Trial) -> None:
    rule = Rule.CONFIRM_OLD_CLAIMS
    await trial.connect()
    job_id, hold = await trial.enqueue_held_job()
    # To the worker, this is the same as an event loop that was blocked while the response arrived.
    trial.proxy.inject("claim", Effect.DELAY_RESPONSE)
    await trial.start_worker(slots=1)
    await trial.wait_final(rule, job_id, "DEAD")
    # The heartbeat's 409 is delayed too. Otherwise it could stop a handler before the suite has seen that start.
    trial.proxy.inject("heartbeat", Effect.DELAY_RESPONSE)
    trial.proxy.resume.set()
    trial.proxy.resume = asyncio.Event()
    find = trial.proxy.find
    await trial.wait(rule, "a heartbeat or another claim", lambda: hold.started or find("heartbeat") or find("claim")[1:])
    await asyncio.sleep(HANDLER_START_S)
    trial.proxy.resume.set()
    require(not hold.started, rule, "the handler of a job was started after its lease had expired")
    await trial.echo(Rule.KEEP_CLAIMING)


@scenario(SHORT_LEASE)
async def cancel(trial: Trial) -> None:
    rule = Rule.STOP_ON_CANCEL
    await trial.connect()
    await trial.start_worker()
    job, bystander = await trial.start_held_job(rule), await trial.start_held_job(rule)
    await trial.wait_heartbeat(rule, job, "a heartbeat")
    with lease_required():
        await trial.client.jobs.cancel(job.job_id)
    await trial.wait_stopped(rule, job, "its job was cancelled")
    await trial.wait_final(rule, job.job_id, "CANCELLED")
    outcome = await trial.first_outcome(job.job_id)
    require(outcome == "cancelled", rule, f"the attempt ended as {outcome}, instead of being reported as cancelled")
    await trial.finish(rule, bystander)


@scenario(SHORT_LEASE)
async def slow_stop(trial: Trial) -> None:
    rule = Rule.KEEP_LEASE_UNTIL_END
    await trial.connect()
    await trial.start_worker(grace_s=300)
    cancelled, draining = await trial.start_held_job(rule, on_stop="ignore"), await trial.start_held_job(rule)
    enforces_timeouts = trial.proxy.find("claim")[0].headers.get(ENFORCES_TIMEOUTS_HEADER) == "true"
    overdue = await trial.start_held_job(rule, on_stop="ignore", timeout_s=trial.timing.lease_s / 2) if enforces_timeouts else None
    with lease_required():
        await trial.client.jobs.cancel(cancelled.job_id)
    await trial.wait_heartbeat(rule, cancelled, "a heartbeat after a cancellation", lambda call: call.reply.get("cancel_requested"))
    await trial.wait_whole_lease(Rule.SEND_HEARTBEATS, draining, "a job to outlast its lease")
    if overdue is not None:
        outcome = await trial.first_outcome(overdue.job_id)
        problem = f"the handler of a job that has timed out is still running, but its attempt ended as {outcome}"
        require(outcome == "running" or bool(overdue.hold.stopped), rule, problem)
        overdue.hold.finish.set()
    if not cancelled.hold.stopped:  # The program may not know `on_stop`, or its worker may kill handlers.
        outcome = await trial.first_outcome(cancelled.job_id)
        require(outcome == "running", rule, f"the handler of a cancelled job is still running, but its attempt ended as {outcome}")
        await trial.finish(rule, cancelled)
    trial.send_sigterm()
    await trial.wait_whole_lease(rule, draining, "the job to outlast its lease after SIGTERM")
    await trial.finish(rule, draining)


@scenario(SHORT_TIMEOUT)
async def timeout(trial: Trial) -> None:
    rule = Rule.STOP_ON_TIMEOUT
    await trial.connect()
    await trial.start_worker(slots=2)
    bystander = await trial.start_held_job(rule)
    job = await trial.start_held_job(rule, timeout_s=trial.timing.job_timeout_s)
    await trial.wait_stopped(rule, job, f"its timeout_s of {trial.timing.job_timeout_s}")
    await trial.wait_final(rule, job.job_id, "DEAD")
    outcome = await trial.first_outcome(job.job_id)
    require(outcome in ("timed_out", "retryable_failure"), rule, f"the attempt ended as {outcome}, which rules out a retry")
    await trial.echo(Rule.KEEP_CLAIMING)
    await trial.finish(Rule.ISOLATE_HANDLERS, bystander)


@scenario()
async def drain(trial: Trial) -> None:
    rule = Rule.DRAIN_ON_SHUTDOWN
    await trial.connect()
    await trial.start_worker(grace_s=300)
    job = await trial.start_held_job(rule)

    def is_claiming() -> bool:
        return any(call.is_open for call in trial.proxy.find("claim"))

    # The end of the open claim shows that the worker has seen the signal.
    await trial.wait(Rule.KEEP_CLAIMING, "a long poll for the free slots", is_claiming)
    trial.send_sigterm()
    await trial.wait(rule, "the worker to close its claims after SIGTERM", lambda: not is_claiming())
    await trial.finish(rule, job)
    await trial.wait_exit(rule)


@scenario()
async def abandoned_claim(trial: Trial) -> None:
    rule = Rule.ABANDON_CLAIMS
    await trial.connect()
    trial.proxy.inject("claim", Effect.DELAY_RESPONSE)
    job_id = await trial.enqueue({"action": "echo", "value": "unseen"})
    await trial.start_worker(slots=1)

    async def is_claimed() -> bool:
        return (await trial.client.jobs.get(job_id)).attempt == 1

    await trial.wait(Rule.KEEP_CLAIMING, "a claim for the job", is_claimed)
    trial.send_sigterm()
    await trial.wait_exit(rule)
    deadline_s = time.monotonic() + trial.timing.patience_s
    while (job := await trial.client.jobs.get(job_id)).status == "RUNNING" and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    require(job.attempt == 0, rule, f"a job whose response never arrived has used an attempt, and is {job.status}")


@scenario(THREE_TRIES)
async def repeated_signal(trial: Trial) -> None:
    rule = Rule.IGNORE_REPEATED_SIGNAL
    await trial.connect()
    await trial.start_worker(slots=1, grace_s=300)
    job = await trial.start_held_job(rule)
    for _ in range(2):
        trial.send_sigterm()
        await asyncio.sleep(SIGNAL_GAP_S)
    await trial.finish(rule, job)
    await trial.wait_exit(rule)


@scenario()
async def release(trial: Trial) -> None:
    rule = Rule.RELEASE_ON_SHUTDOWN
    await trial.connect()
    await trial.start_worker(slots=5, grace_s=1)
    job = await trial.start_held_job(rule)
    reacting = {reaction: await trial.start_held_job(rule, on_stop=reaction) for reaction in ("swallow", "return", "wrap", "retry")}
    trial.send_sigterm()
    await trial.wait_exit(rule)
    outcome = await trial.first_outcome(job.job_id)
    require(outcome == "released", rule, f"the worker has exited, and its unfinished attempt is {outcome} instead of released")
    for reaction, other in reacting.items():
        outcome = await trial.first_outcome(other.job_id)
        require(outcome == "released", Rule.REPORT_STOPS, f"with on_stop {reaction!r}, a stopped attempt is {outcome} instead of released")


@scenario(ELECTION)
async def dead_node(trial: Trial) -> None:
    rule = Rule.FAIL_OVER
    cluster = await trial.connect_to_cluster()
    await trial.start_worker()
    job = await trial.start_held_job(rule)
    url = trial.proxy.find("claim")[-1].url
    await trial.proxy.take_down(url)
    cluster.nodes[cluster.names[trial.proxy.urls.index(url)]].kill()
    await trial.finish(rule, job)
    await trial.echo(rule, max_attempts=3)


@scenario(SHORT_LEASE)
async def heartbeat_failover(trial: Trial) -> None:
    rule = Rule.FAIL_OVER
    await trial.connect(url_count=2)
    await trial.start_worker()
    job = await trial.start_held_job(rule)
    url = (await trial.wait_heartbeat(rule, job, "a heartbeat")).url
    await trial.proxy.take_down(url)
    await trial.wait_heartbeat(rule, job, "a heartbeat at the other URL", lambda call: call.url != url)
    await trial.finish(rule, job)


@scenario(SILENCE)
async def silent_node(trial: Trial) -> None:
    rule = Rule.TIME_OUT_REQUESTS
    await trial.connect(url_count=2)
    await trial.start_worker(slots=1)
    job = await trial.start_held_job(rule)
    url = (await trial.wait_heartbeat(rule, job, "a heartbeat")).url
    trial.proxy.silent_urls.add(url)
    await trial.wait_whole_lease(rule, job, "heartbeats at the URL that still responds")
    # A completion's time limit may be longer than the suite's patience.
    await trial.proxy.take_down(url)
    await trial.finish(Rule.FAIL_OVER, job)


@scenario()
async def lost_response(trial: Trial) -> None:
    rule = Rule.RETRY_COMPLETIONS
    await trial.connect()
    await trial.enqueue({"action": "echo", "value": "claimed by the request whose response is lost"})
    trial.proxy.inject("claim", Effect.LOSE_RESPONSE)
    await trial.start_worker(slots=1)
    claims = partial(trial.proxy.find, "claim")
    # While the first claim is open, it could take the next job too.
    await trial.wait(Rule.KEEP_CLAIMING, "another claim after a lost response", lambda: not claims()[0].is_open and claims()[1:])
    job = await trial.start_held_job(Rule.KEEP_CLAIMING)
    trial.proxy.inject("complete", Effect.LOSE_REQUEST)
    trial.proxy.inject("complete", Effect.LOSE_RESPONSE)
    job.hold.finish.set()
    what = "the completion to be sent again after its connection was closed"
    await trial.wait(rule, what, lambda: any(call.status for call in trial.proxy.find("complete", job.token)))
    outcomes = [call.fields.get("outcome") for call in trial.proxy.find("complete", job.token)]
    require(all(outcome == "succeeded" for outcome in outcomes), rule, f"one success was reported as {outcomes!r}")
    await trial.finish(rule, job)


@scenario()
async def overload(trial: Trial) -> None:
    await trial.connect()
    # Twice each, so that a stalled machine is unlikely to make every gap look like a deliberate wait.
    for effect in (Effect.REJECT_429, Effect.REJECT_503) * 2:
        trial.proxy.inject("claim", effect)
    await trial.start_worker(slots=1)
    for index, status in enumerate((429, 503) * 2):
        await trial.wait(Rule.KEEP_CLAIMING, f"another claim after a {status}", lambda index=index: trial.proxy.find("claim")[index + 1 :])
        rejected, retried = trial.proxy.find("claim")[index : index + 2]
        waited_s = retried.received_at_s - rejected.received_at_s
        observed = f"a claim got {status} with Retry-After: {RETRY_AFTER_S}, and the next one came after {waited_s:.2f} s"
        require(waited_s >= 0.9 * RETRY_AFTER_S, Rule.RESPECT_RETRY_AFTER, observed)  # some timers fire a little early
    for effect in (Effect.REJECT_ITEMS, Effect.REJECT_429, Effect.REJECT_503):
        trial.proxy.inject("complete", effect)
    await trial.echo(Rule.RETRY_COMPLETIONS)


@scenario(MANY_RETRIES)
async def error_pages(trial: Trial) -> None:
    await trial.connect()
    for effect in ERROR_PAGES:
        trial.proxy.inject("claim", effect)
    await trial.start_worker(slots=1)
    await trial.echo(Rule.KEEP_CLAIMING)
    for effect in (*ERROR_PAGES, Effect.REJECT_409) * 2:
        trial.proxy.inject("complete", effect)
    await trial.echo(Rule.RETRY_COMPLETIONS)


@scenario()
async def blob(trial: Trial) -> None:
    await trial.connect()
    await trial.start_worker()
    payload_ref = await trial.client.put_blob(json.dumps({"padding": "x" * 300_000, "action": "echo", "value": "from the blob"}).encode())
    trial.proxy.inject("blob", Effect.REJECT_503)
    job_id = await trial.enqueue(None, payload_ref=payload_ref, max_attempts=2)

    async def has_downloaded() -> bool:
        job = await trial.client.jobs.get(job_id, fetch_blob=False)
        statuses = [call.status for call in trial.proxy.find("blob")]
        how = "gave up on the blob after a 503" if statuses else "never requested the blob"
        require(200 in statuses or not job.is_final, Rule.FETCH_BLOBS, f"the job has a payload_ref and is {job.status}; the worker {how}")
        return 200 in statuses

    await trial.wait(Rule.FETCH_BLOBS, "the worker to download the job's payload_ref", has_downloaded)
    await trial.wait_result(Rule.FETCH_BLOBS, job_id, "from the blob")
    attempt = (await trial.client.jobs.get(job_id, fetch_blob=False)).attempt
    require(attempt == 1, Rule.FETCH_BLOBS, "the worker used an attempt because a download got 503")


@scenario()
async def fan_out(trial: Trial) -> None:
    await trial.connect()
    await trial.start_worker()
    parent = await trial.enqueue({"action": "echo", "value": "parent"}, wait_for_children=True, when="ended")
    succeeding = await trial.enqueue({"action": "echo", "value": "child"}, parent=parent)
    failing = await trial.enqueue({"action": "fatal", "message": "no file"}, parent=parent)
    await trial.client.jobs.close(parent)
    await trial.wait_result(Rule.REPORT_SUCCESS, succeeding, "child")
    await trial.wait_final(Rule.REPORT_FAILURE, failing, "DEAD")
    await trial.wait_result(Rule.REPORT_SUCCESS, parent, "parent")


@scenario()
async def large_integers(trial: Trial) -> None:
    await trial.connect()
    await trial.start_worker()
    await trial.echo(Rule.EXACT_INTEGERS, {"id": 2**53 + 1, "range": [-(2**63) + 1, 2**63 - 1], "text": str(2**53 + 1)})


@scenario()
async def oversized_result(trial: Trial) -> None:
    rule = Rule.DROP_OVERSIZED_RESULTS
    await trial.connect()
    await trial.start_worker()
    for is_unencodable in (False, True):
        job = await trial.wait_final(rule, await trial.enqueue({"action": "large", "length": 300_000, "unencodable": is_unencodable}))
        stored = bytes(job.result_raw)
        if job.result_size is not None and not is_unencodable:
            whole = (await trial.client.jobs.get(job.job_id)).result
            require(isinstance(whole, str) and len(whole) == 300_000, rule, f"the job has the result {whole!r:.60}, which is not whole")
            continue
        require(stored == b"null", rule, f"the job has the result {stored!r:.60}, which is not what the handler returned")
        is_explained = isinstance(job.last_error, dict) and job.last_error.get("type") == RESULT_REFUSED
        require(is_explained, rule, f"the job has no result, and its error is {job.last_error!r:.200} instead of a {RESULT_REFUSED}")
    await trial.echo(Rule.KEEP_CLAIMING)


@scenario(SHORT_LEASE)
async def unknown_fields(trial: Trial) -> None:
    rule = Rule.IGNORE_UNKNOWN_FIELDS
    await trial.connect()
    trial.proxy.adds_unknown_fields = True
    await trial.start_worker(slots=1)
    job = await trial.start_held_job(rule)
    first = await trial.wait_heartbeat(rule, job, "a heartbeat")
    # A worker that cannot read the responses gives up when the claim's lease is over, although the node extended it.
    lease_end_s = first.received_at_s + trial.timing.lease_s
    await trial.wait_heartbeat(rule, job, "the job to outlast its lease", lambda call: call.received_at_s > lease_end_s)
    await trial.finish(rule, job)
    await trial.echo(rule)


@scenario()
async def acknowledge(trial: Trial) -> None:
    rule = Rule.ACKNOWLEDGE_FIRST
    await trial.connect()
    await trial.start_worker(slots=1)
    for effect in (Effect.REJECT_503, Effect.LOSE_RESPONSE, Effect.REJECT_404):
        trial.proxy.inject("acknowledge", effect)
    job = await trial.start_held_job(rule, acknowledge=True, max_attempts=2)
    statuses = [call.status for call in trial.proxy.find("acknowledge", job.token)]
    require(200 in statuses, rule, f"the handler went on although its acknowledgements got only {statuses}")
    trial.send_sigterm()
    await trial.wait_final(Rule.NO_RETRY_AFTER_ACKNOWLEDGING, job.job_id, "DEAD")


@scenario()
async def acknowledge_cancelled(trial: Trial) -> None:
    rule = Rule.ACKNOWLEDGE_FIRST
    await trial.connect()
    await trial.start_worker(slots=1)
    fault = trial.proxy.inject("acknowledge", Effect.DELAY_REQUEST)
    job_id, hold = await trial.enqueue_held_job(acknowledge=True)
    await trial.wait(rule, "an acknowledgement", lambda: fault.call)
    await trial.client.jobs.cancel(job_id)
    trial.proxy.resume.set()
    await trial.wait(rule, "the attempt to end", lambda: hold.started or trial.proxy.find("complete") or trial.proxy.find("release"))
    require(not hold.started, rule, "the handler went on although the response to its acknowledgement had cancel_requested")
    await trial.wait_final(rule, job_id, "CANCELLED")


@scenario(SHORT_TIMEOUT)
async def acknowledged_timeout(trial: Trial) -> None:
    rule = Rule.NO_RETRY_AFTER_ACKNOWLEDGING
    await trial.connect()
    await trial.start_worker(slots=1)
    job = await trial.start_held_job(rule, acknowledge=True, max_attempts=2, timeout_s=trial.timing.job_timeout_s)
    await trial.wait_stopped(rule, job, f"its timeout_s of {trial.timing.job_timeout_s}")
    await trial.wait_final(rule, job.job_id, "DEAD")
    # The node usually ends the attempt first and rejects the report, so what counts is what the worker has sent before its next one.
    await trial.echo(Rule.KEEP_CLAIMING)
    outcomes = [call.fields.get("outcome") for call in trial.proxy.find("complete", job.token)]
    require("retryable_failure" not in outcomes, rule, "an acknowledged attempt timed out, and the worker asked for a retry")


@scenario()
async def checkpoint(trial: Trial) -> None:
    await trial.connect()
    await trial.start_worker()
    for effect in (Effect.LOSE_REQUEST, Effect.LOSE_RESPONSE, Effect.REJECT_503, Effect.REJECT_404):
        trial.proxy.inject("checkpoint", effect)
    job_id = await trial.enqueue({"action": "count", "to": 3, "reset": True}, max_attempts=3)
    await trial.wait_result(Rule.SAVE_CHECKPOINTS, job_id, {"count": 3, "redelivered": True})
    are_numbered = all(CHECKPOINT_NUMBER_HEADER in call.headers for call in trial.proxy.find("checkpoint"))
    require(are_numbered, Rule.SAVE_CHECKPOINTS, f"a checkpoint lacks the header {CHECKPOINT_NUMBER_HEADER}")


@scenario()
async def log(trial: Trial) -> None:
    rule, line_count = Rule.SEND_LOGS, 2_000
    await trial.connect()
    await trial.start_worker()
    trial.proxy.inject("complete", Effect.LOSE_RESPONSE)
    job_id = await trial.enqueue({"action": "log", "lines": line_count, "length": 10_000})
    await trial.wait_final(rule, job_id, "DEAD")
    lines = [line for attempt in await trial.client.jobs.logs(job_id) for line in attempt.lines]
    numbers = [line.message.split()[0] for line in lines]
    observed = f"a handler logged {line_count} lines and failed, and the node has the lines {numbers!r:.200}"
    require(numbers[:1] + numbers[-1:] == ["1", str(line_count)], rule, observed)
    require(numbers == [str(line.number) for line in lines], rule, f"{observed}, under other numbers")
