"""The audit's rules. They read the record and the provider's books, import nothing from wheelsched, and put no bound on any delay."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from tests.drill import faults
from tests.drill.record import Event

CARD: Final = "4242424242424242"
# Due times travel in whole milliseconds.
ROUNDING_S: Final = 0.002
# The example's handlers end a job with these on purpose.
_OWN_FATAL_ERRORS: Final = re.compile("TransferFailed|InvoicesMissing")
_RETRY_OVER_QUOTA: Final = re.compile(
    r"celery\.exceptions\.Reject: .*wheelsched rejected the request: .*(its limit|max_pending|creates_per_s)"
)
# The bank declines the example's refunds to a closed account, and Celery warns of the user that the drill's namespaces give it.
_DESERVED_WARNINGS: Final = re.compile("in queue transfer is dead .* HTTP Error 402|SecurityWarning: .* superuser")
_STALL_WARNINGS: Final = re.compile(
    r"_slow\b|loop_blocked|node_(degraded|cut_off|stale)|store_congested|settings_may_be_old|lease_lost|heartbeat.failed|claim.failed"
    r"|timed? ?out|waits up to|will keep trying|database is locked",
    re.IGNORECASE,
)
_ACKNOWLEDGING_QUEUES: Final = ("transfer", "celery")
# A deployment or a failed node makes a job time out two or three times at most. This many timeouts mean that the machine is overloaded.
OVERLOAD_TIMEOUTS: Final = 6
REWIND: Final = "restore or forced promotion"
BACKFILL: Final = "backfill with again"
# Even with a retention of 0, a job is kept for this long.
_RETENTION_S_MIN: Final = 60


class Finding(NamedTuple):
    """One breach of a rule. `problem` is the same for all findings of a kind, and `subject` is a job or a reference."""

    problem: str
    subject: str
    detail: str = ""


@dataclass
class Run:
    """One call of a handler or request to a receiver, with what was recorded of it."""

    started: Event
    events: list[Event] = field(default_factory=list)

    def outcome(self, kind: str) -> str | None:
        """Return the outcome of the run's `ended` or `reported` event, or None if it has none."""
        return next((event.outcome for event in self.events if event.kind == kind), None)

    def has(self, kind: str) -> bool:
        return any(event.kind == kind for event in self.events)

    def effects(self) -> set[str]:
        return {event.step for event in self.events if event.kind == "effect"}

    def has_ended_in_order(self) -> bool:
        """Return whether its worker reported or released the run without having had to interrupt a step."""
        first = next((event.kind for event in self.events if event.kind in ("reported", "released", "interrupted")), None)
        return first in ("reported", "released")

    def is_in_wait(self) -> bool:
        """Return whether the run has reached a wait that it has not passed."""
        return [event.kind for event in self.events if event.kind in ("waiting", "waited")][-1:] == ["waiting"]

    def steps(self, state: str) -> set[str]:
        return {event.step for event in self.events if event.kind == "step" and event.state == state}


class Evidence:
    """The record and the books, indexed. `books` has a service, a reference and an amount for each thing that the provider has done."""

    def __init__(self, events: Sequence[Event], books: Sequence[tuple[str, str, int]]) -> None:
        self.books = books
        self.of_kind: dict[str, list[Event]] = defaultdict(list)
        self.of_job: dict[str, list[Event]] = defaultdict(list)
        self.runs: dict[str, list[Run]] = defaultdict(list)  # by job, in the order in which they were claimed
        self._redriven_at: dict[str, list[int]] = defaultdict(list)
        latest: dict[tuple[str, int], Run] = {}
        for event in events:
            self.of_kind[event.kind].append(event)
            self.of_job[event.job].append(event)
            if event.kind == "redriven":
                for job in (event.job, *(event.children or ())):
                    self._redriven_at[job].append(event.index)
            elif event.kind == "started":
                latest[event.job, event.token] = Run(event)
                self.runs[event.job].append(latest[event.job, event.token])
            elif run := latest.get((event.job, event.token)):
                run.events.append(event)
        for runs in self.runs.values():
            # A stalled worker may record its run after its successor has.
            runs.sort(key=lambda run: run.started.token if run.started.is_fenced else 0)

    def redrives(self, job: str, *, after: int = -1, before: int) -> int:
        """Return how often a job was redriven, alone or with its parent, between two positions in the record."""
        return sum(after < index < before for index in self._redriven_at[job])

    def rewinds(self, *, after: int, before: int) -> int:
        """Return how many restores and forced promotions lie between two positions in the record."""
        return sum(after < event.index < before for event in self.of_kind["rewound"])


def books_balance(evidence: Evidence) -> Iterator[Finding]:
    """1. No customer is charged twice, and every summary equals the sum of its invoices. The next rule finds a missing charge."""
    invoiced: Counter[str] = Counter()
    for service, reference, cents in evidence.books:
        if service == "charges":
            invoiced[reference.rpartition("-")[0].replace("invoice", "summary")] += cents
    for (service, reference), count in Counter(entry[:2] for entry in evidence.books).items():
        if count > 1 and service not in ("transfers", "declined"):
            yield Finding("charged twice" if service == "charges" else "done twice", reference, f"{count} entries in {service}")
    for _, reference, cents in evidence.books:
        if "summary" in reference and cents != invoiced[reference]:
            yield Finding("wrong summary", reference, f"it says {cents}, but {invoiced[reference]} was charged")


def accepted_work_happened(evidence: Evidence) -> Iterator[Finding]:
    """2. Everything that was accepted has happened, unless someone cancelled it."""
    done: dict[str, set[str]] = defaultdict(set)
    for service, reference, _ in evidence.books:
        done[reference].add(service)
    waived = {event.reference for event in evidence.of_kind["waived"]}
    for event in evidence.of_kind["expected"]:
        if event.reference not in waived and not any(done[event.reference] >= set(services) for services in event.any_of):
            yield Finding("never happened", event.reference, f"missing: {', '.join(sorted(set(event.any_of[0]) - done[event.reference]))}")
    for event in evidence.of_kind["effects_due"]:
        if missing := set(event.steps).difference(*(run.effects() for run in evidence.runs[event.job])):
            yield Finding("a step was skipped", event.job, ", ".join(sorted(missing)))
    for event in evidence.of_kind["entries_due"]:
        # A receiver that checks fencing tokens sees the runs in this order, however late a stale one arrives.
        runs = sorted((run.token, run.number) for run in evidence.of_kind["entry_started"] if run.account == event.account)
        numbers = [number for _, number in runs]
        applied = dict.fromkeys(run.number for run in evidence.of_kind["entry_applied"] if run.account == event.account)
        if numbers != sorted(numbers) or list(applied) != list(range(event.count)):
            yield Finding("a ledger was not applied in order", event.account, f"started {numbers}, applied {list(applied)}")
    for event in evidence.of_kind["unfinished"]:
        yield Finding("never finished", event.job, f"still {event.error} in {event.queue}")
    for event in evidence.of_kind["stalled"]:
        yield Finding("never started in a quiet cluster", event.job, f"in {event.queue}")


def nothing_ran_early_or_cancelled(evidence: Evidence) -> Iterator[Finding]:
    """3. Nothing ran early, and no new attempt started after a cancellation had returned 200."""
    due_at = {event.reference: event.due_at for event in evidence.of_kind["due"]}
    cancelled = {event.job or event.reference: event for event in evidence.of_kind["cancelled"]}
    for run in evidence.of_kind["started"]:
        is_wanted_now = any(event.job == run.job and event.index < run.index for event in evidence.of_kind["run_now"])
        if not is_wanted_now and (early_s := max(run.due_at or 0, due_at.get(run.reference, 0)) - run.at) > ROUNDING_S:
            yield Finding("ran early", run.job, f"by {early_s:.3f} s")
        cancellation = cancelled.get(run.job) or cancelled.get(run.reference)
        if cancellation and run.index > cancellation.index and run.attempt > cancellation.attempt:
            yield Finding("started after its cancellation", run.job, f"attempt {run.attempt}")
    for event in evidence.of_kind["withdrawn"]:
        if evidence.runs.get(event.job):
            yield Finding("ran although it was cancelled as not started", event.job)
    for event in evidence.of_kind["children_due"]:
        for run in evidence.runs.get(event.job, ()):
            returned = {end.job for end in evidence.of_kind["ended"] if end.outcome == "returned" and end.index < run.started.index}
            if missing := set(event.children) - returned:
                yield Finding("a parent ran before its children had succeeded", event.job, ", ".join(sorted(missing)))


def cause_of_repeat(evidence: Evidence, earlier: Run, later: Run) -> str | None:
    """Return which of the causes in docs/start/guarantees.md made a job run again, or None if none did."""
    if evidence.rewinds(after=earlier.started.index, before=later.started.index):
        return REWIND
    for event in evidence.of_kind["backfilled_again"]:
        if later.started.job in event.jobs and earlier.started.index < event.index < later.started.index:
            return BACKFILL
    if earlier.outcome("reported") == "succeeded":
        return None
    if evidence.redrives(later.started.job, after=earlier.started.index, before=later.started.index):
        return "redrive"
    if earlier.outcome("reported") in ("fatal_failure", "cancelled"):
        return None
    if earlier.has("released"):
        return "wait" if earlier.is_in_wait() else "graceful shutdown"
    causes = {"raised": "retry after an error", "stopped": "timeout or lost lease", None: "worker or receiver died"}
    return causes.get(earlier.outcome("ended"), "outcome was lost")


def repeats_have_causes(evidence: Evidence) -> Iterator[Finding]:
    """4. Every repeated run or step has a documented cause, the same idempotency key, and a higher fencing token."""
    for job, runs in evidence.runs.items():
        saved: set[str] = set()
        for earlier, later in pairwise(runs):
            cause, first, second = cause_of_repeat(evidence, earlier, later), earlier.started, later.started
            if cause is None:
                yield Finding("ran again after a confirmed outcome", job, earlier.outcome("reported") or "")
            if cause == BACKFILL:  # a new job with the same id, whose work a receiver must not take for a duplicate
                if first.key == second.key:
                    yield Finding("a repeated backfill kept its idempotency key", job, first.key)
            elif first.key != second.key:
                yield Finding("idempotency key changed", job, f"{first.key}, then {second.key}")
            if first.is_fenced and first.token == second.token:
                yield Finding("fencing token repeated", job, str(first.token))
            elif cause in (REWIND, BACKFILL):  # the job's attempts and steps were undone too
                saved = set()
                continue
            elif first.is_fenced and first.attempt > second.attempt and not evidence.redrives(job, before=max(first.index, second.index)):
                yield Finding("fencing token fell", job, f"{second.token} in attempt {second.attempt}, {first.token} in {first.attempt}")
            for step in sorted(earlier.effects() & later.effects()) if earlier.has_ended_in_order() else ():
                yield Finding("a step's effect was repeated", job, step)
            saved |= earlier.steps("saved")
            for step in sorted(saved & later.steps("started")):
                yield Finding("a saved step ran again", job, step)
            if (earlier.outcome("reported") == "retryable_failure" or earlier.has("released")) and cause != "redrive":
                for step in sorted(earlier.steps("rejected") & later.steps("started")):
                    yield Finding("a step that cannot be saved ran again", job, step)


def _has_too_many_runs(evidence: Evidence, job: str, runs: Sequence[Run]) -> bool:
    """Return whether the runs exceed the job's retry policy, whose count starts again with each run that saves a new step."""
    counted: list[Event] = []
    for position, run in enumerate(runs):
        own = [] if run.has("released") else [run.started]
        counted += own
        if own:
            undone = evidence.redrives(job, before=run.started.index) + evidence.rewinds(after=counted[0].index, before=run.started.index)
            if len(counted) > run.started.max_attempts * (1 + undone):
                return True
        # A worker may not learn that its step was saved, but then no later run starts that step.
        if run.steps("saved") or run.steps("started").difference(*(later.steps("started") for later in runs[position + 1 :])):
            counted = own
    return False


def retry_policies_held(evidence: Evidence) -> Iterator[Finding]:
    """5. No handler or receiver ran more often than its retry policy allows, and acknowledged work ran at most once."""
    for job, runs in evidence.runs.items():
        limited = sorted((run for run in runs if run.started.max_attempts), key=lambda run: run.started.index)
        if _has_too_many_runs(evidence, job, limited):
            fault = next((f", after a fault ({event.fault})" for event in evidence.of_job[job] if event.kind == "fault"), "")
            yield Finding(f"more runs than attempts{fault}", job, f"{len(limited)} runs, max_attempts {limited[0].started.max_attempts}")
        # A handler that raises an error after acknowledging asks for its own retry.
        acknowledged = [run for run in runs if run.has("acknowledged") and run.outcome("ended") != "raised"]
        if len(acknowledged) > 1 + evidence.redrives(job, before=max(run.started.index for run in runs)):
            yield Finding("acknowledged work ran again", job, f"{len(acknowledged)} runs")
    for reference, count in Counter(reference for service, reference, _ in evidence.books if service == "transfers").items():
        if count > 1:
            yield Finding("acknowledged work ran again", reference, f"{count} transfers")


def dead_letters_are_deserved(evidence: Evidence) -> Iterator[Finding]:
    """6. No job with a correct handler became a dead letter, apart from acknowledged work whose worker was lost."""
    for death in evidence.of_kind["dead"]:
        history = [event for event in evidence.of_job[death.job] if event.index < death.index]
        # An operator's redrive may fail, and leave the same death to be found again.
        redriven = max((a.index for a, b in pairwise(history) if a.kind == "redriven" and b.kind == "started"), default=-1)
        since_redrive = [event for event in history if event.index > redriven]
        errors = " ".join(str(event.error) for event in since_redrive if event.kind == "ended")
        has_faulty_handler = any(
            event.fault in (faults.BUG, faults.TOO_LARGE, faults.NOT_JSON) or event.point == "receiver" for event in since_redrive
        )
        is_lost = death.queue in _ACKNOWLEDGING_QUEUES and death.error.startswith("worker_lost")
        # A monthly run enqueues jobs, so an operator's quota can fail all its attempts.
        is_over_quota = death.queue == "months" and "quota" in death.error.lower()
        # A Celery task's retry is a new job, and Celery gives the task up if a quota rejects that.
        is_over_quota |= death.queue == "celery" and _RETRY_OVER_QUOTA.match(death.error) is not None
        # docs/start/guarantees.md warns that a single attempt can be used up by any one failure.
        is_unlucky = death.max_attempts == 1 or (death.timeouts or 0) >= OVERLOAD_TIMEOUTS
        # A summary dies with its invoices, whose own deaths are judged here too.
        is_lost |= death.queue == "summaries" and "children did not succeed" in death.error
        if not (has_faulty_handler or is_lost or is_over_quota or is_unlucky or _OWN_FATAL_ERRORS.search(errors)):
            yield Finding(f"a correct handler's job died in {death.queue}", death.job, death.error)


def logs_hide_the_card(evidence: Evidence) -> Iterator[Finding]:
    """7. The card number, which the application's logging masks, appears in no job log."""
    for log in evidence.of_kind["log"]:
        if CARD in log.text:
            yield Finding("card number in a job log", log.job)


def options_held(evidence: Evidence) -> Iterator[Finding]:
    """8. Each job followed its own retry delays and retention, its latest change and its replacement, and ended as the manual says."""
    for event in evidence.of_kind["retried"]:
        *passed_s, pending_s = event.delays_s
        is_planned = event.planned_s is not None and abs(event.planned_s - pending_s) <= ROUNDING_S and len(event.waits_s) == len(passed_s)
        if not is_planned or any(wait_s < delay_s - ROUNDING_S for wait_s, delay_s in zip(event.waits_s, passed_s, strict=True)):
            yield Finding("wrong retry delays", event.job, f"{[*event.waits_s, event.planned_s]} instead of {event.delays_s}")
    for event in evidence.of_kind["deleted"]:
        if event.finished_at and (age_s := event.at - event.finished_at) < max(event.retention_s, _RETENTION_S_MIN) - ROUNDING_S:
            yield Finding("deleted before its retention had ended", event.job, f"after {age_s:.1f} s")
    for event in evidence.of_kind["value_due"]:
        if any(run.started.value != event.value for run in evidence.runs.get(event.job, ())):
            yield Finding("ran with another payload than the stored one", event.job, f"which is {event.value}")
    for event in evidence.of_kind["replaced"]:
        # Fencing tokens rise within a key, so they give the order of the claims.
        old, new = ([run.started.token for run in evidence.runs.get(job, ())] for job in (event.job, event.successor))
        if old and new and max(old) > min(new):
            yield Finding("a replaced job was retried after its successor had started", event.job)
    for event in evidence.of_kind["checked"]:
        if event.found != event.expected:
            yield Finding(event.problem, event.job, f"{event.found} instead of {event.expected}")


def batches_kept_jobs_apart(evidence: Evidence) -> Iterator[Finding]:
    """9. No batch was too large or held a suspect, and only a shared call that raised was repeated, with each job alone."""
    previous: dict[tuple[str, int], Event] = {}
    for call in evidence.of_kind["batch"]:
        is_shared = len(call.runs) > 1
        if len(call.runs) > call.max_size:
            yield Finding("a batch was too large", call.runs[0][0], f"{len(call.runs)} jobs")
        for job, token, is_suspect in call.runs:
            if is_shared and is_suspect:
                yield Finding("a suspect shared a batch", job)
            if (earlier := previous.get((job, token))) and (is_shared or len(earlier.runs) == 1 or not earlier.raises):
                yield Finding("a batch handler got an attempt twice", job)
            previous[job, token] = call


def health_raised_no_warning(evidence: Evidence) -> Iterator[Finding]:
    """10. No process logged a warning in the healthy phase, unless the machine was too busy for that phase to be healthy."""
    if not was_overloaded(evidence):
        for event in evidence.of_kind["warned"]:
            if not _DESERVED_WARNINGS.search(event.text):
                yield Finding("a warning in the healthy phase", event.name, event.text)


def waits_ended_in_one_way(evidence: Evidence) -> Iterator[Finding]:
    """11. Each wait gave every run the same result: its accepted signal, or else a timeout that was not early."""
    for due in evidence.of_kind["waits_due"]:
        for name in due.names:
            events = [event for event in evidence.of_job[due.job] if event.name == name]
            passed = [event for event in events if event.kind == "waited"]
            seen = {event.value for event in passed}
            accepted = {event.value for event in events if event.kind == "signalled" and event.is_accepted}
            rejected = {event.value for event in events if event.kind == "signalled" and not event.is_accepted}
            detail = f"{name} gave {seen or 'nothing'}, accepted {accepted or 'nothing'} and rejected {rejected or 'nothing'}"
            if len(seen) != 1:
                yield Finding("a wait ended in two ways" if seen else "a wait was skipped", due.job, detail)
            elif accepted - seen:
                yield Finding("an accepted signal was not seen", due.job, detail)
            elif seen - accepted - {None} or seen & rejected:
                yield Finding("a wait got a signal that was not accepted", due.job, detail)
            elif seen == {None}:
                began = next(event for event in events if event.kind == "waiting")
                if (early_s := began.at + began.timeout_s - passed[0].at) > ROUNDING_S:
                    yield Finding("a wait timed out early", due.job, f"{name} by {early_s:.3f} s")


def was_overloaded(evidence: Evidence) -> bool:
    """Return whether a warning of the healthy phase shows that some process had stalled, which can cause any other warning."""
    return any(_STALL_WARNINGS.search(event.text) for event in evidence.of_kind["warned"])


RULES: Final[tuple[Callable[[Evidence], Iterator[Finding]], ...]] = (
    books_balance,
    accepted_work_happened,
    nothing_ran_early_or_cancelled,
    repeats_have_causes,
    retry_policies_held,
    dead_letters_are_deserved,
    logs_hide_the_card,
    options_held,
    batches_kept_jobs_apart,
    health_raised_no_warning,
    waits_ended_in_one_way,
)


def audit(evidence: Evidence) -> dict[int, list[Finding]]:
    """Return the findings of each rule, by its number."""
    return {number: list(rule(evidence)) for number, rule in enumerate(RULES, 1)}


def repeats_by_cause(evidence: Evidence) -> Counter[str]:
    return Counter(cause_of_repeat(evidence, *pair) or "no cause" for runs in evidence.runs.values() for pair in pairwise(runs))
