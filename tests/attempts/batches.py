"""Generates batch handlers, and disturbs them with timeouts, stops, cancellations, lost responses and crashes. To run 10,000 jobs:

python -m tests.attempts.batches 0 250
"""

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from tests.attempts import generated
from tests.attempts.generated import Declined
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.testing import open_test_node
from wheelsched.testing.direct import DirectTransport
from wheelsched.worker import App, Fatal, Retry, Stopped

JOBS_PER_SEED = 40
RETRY = generated.RETRY | {"max_attempts": 20}
FORMS = ("awaitables", "gather", "full_list", "nothing")  # These are methods of `Worker`, and the names of their queues.
FAILURES = {"error": Declined, "retry": Retry, "fatal": Fatal}
SENT = "sent"  # After a stop, a listed None means that the job is unfinished.


@dataclass
class Case:
    seconds: float
    faults: list  # One for each of its first runs: a key of `FAILURES`, "hang" or "poison".
    is_done: bool = False
    # The worker to which the handler has given a final outcome.
    given_to: object = None
    problems: set = field(default_factory=set)


class LossyTransport(DirectTransport):
    """Loses some responses, and sends nothing once its worker is killed."""

    def __init__(self, node, worker):
        super().__init__(node)
        self.worker = worker

    async def exchange(self, address, request):
        await asyncio.sleep(0.01)
        if not self.worker.is_killed:
            response = await super().exchange(address, request)
            if not self.worker.is_killed and self.worker.rng.random() > 0.1:
                return response
        raise OutcomeUnknown("the response was lost")


class Worker(generated.Worker):
    """With `has_hook`, a job's effect is a write in a transaction that an `around` hook commits."""

    is_killed = False

    def __init__(self, node, cases, rng, faults, has_hook):
        self.node, self.cases, self.rng, self.faults, self.has_hook = node, cases, rng, faults, has_hook
        self.sizes = Counter()
        self.app = App("http://127.0.0.1:1", slots=rng.choice([4, 12, 100]), grace_s=rng.choice([0, 1]), job_logs="never")
        for form in FORMS:
            self.app.batch(form, max_size=6, max_wait_s=rng.choice([0, 0.5]))(self.handler_of(form))
        if has_hook:
            self.app.around(self.transaction)

    def transport(self):
        return LossyTransport(self.node, self)

    def shut_down(self):
        self.is_killed = self.rng.random() < self.kill_share
        self.app.stop()

    async def transaction(self, job):
        job.state.written, job.state.given = [], []
        yield
        await asyncio.sleep(0.05)
        if self.rng.random() < 0.1:
            raise ConnectionError("the commit has failed")
        self.commit(job.state.written, job.state.given)

    def commit(self, written, given):
        for case in written if not self.is_killed else ():
            case.is_done = True
        for case in given if not self.is_killed else ():
            case.given_to = self

    def give(self, job, outcome):
        if outcome in (None, SENT) or isinstance(outcome, Fatal):
            case = self.cases[job.payload]
            job.state.given.append(case) if self.has_hook else self.commit([], [case])
        return outcome

    def handler_of(self, form):
        async def handle(jobs):
            cases = [self.cases[job.payload] for job in jobs]
            self.sizes[len(jobs)] += 1
            for job, case in zip(jobs, cases, strict=True):
                if case.given_to is not None and not case.given_to.is_killed:
                    case.problems.add("a job ran again after its outcome was given")
                if self.rng.random() < 0.03:
                    self.faults.create_task(self.cancel(job))
            for case in cases:
                if case.faults[:1] == ["poison"]:
                    raise Declined(case.faults.pop(0))
            return await getattr(self, form)(jobs)

        return handle

    async def cancel(self, job):
        await asyncio.sleep(self.rng.uniform(0, 1))
        with suppress(WheelschedError):
            await self.node.client.jobs.cancel(job.job_id)
            self.owner.on_cancel_requested(job.lease_token)

    async def send(self, job):
        case = self.cases[job.payload]
        fault = case.faults.pop(0) if case.faults else None
        await asyncio.sleep(600 if fault == "hang" else case.seconds)
        if fault is not None:
            raise FAILURES[fault]()
        job.state.written.append(case) if self.has_hook else self.commit([case], [])

    async def awaitables(self, jobs):
        async def send(job):
            try:
                return self.give(job, await self.send(job))
            except Fatal as error:
                raise self.give(job, error) from None

        return [send(job) for job in jobs]

    async def gather(self, jobs):
        return list(map(self.give, jobs, await asyncio.gather(*map(self.send, jobs), return_exceptions=True)))

    async def full_list(self, jobs):
        outcomes = []
        with suppress(asyncio.CancelledError):
            for job in jobs:
                try:
                    await self.send(job)
                    outcomes.append(SENT)
                except Exception as error:
                    outcomes.append(error)
        return list(map(self.give, jobs, outcomes + [Stopped()] * (len(jobs) - len(outcomes))))

    async def nothing(self, jobs):
        """Return after a stop as if all the work were done. After a cancellation, that would be a success."""
        try:
            for job in jobs:
                await self.send(job)
        except asyncio.CancelledError:
            if any(job.cancel_requested for job in jobs):
                raise
        else:
            for job in jobs:
                self.give(job, None)
        return self.rng.choice([None, []])


async def simulate(seed):
    rng, cases, job_ids, counts = Random(seed), [], [], Counter()
    async with open_test_node(seed=seed, settings={"cluster": {"group_count": 1}}) as node:
        for index in range(JOBS_PER_SEED):
            cases.append(Case(rng.uniform(0, 0.6), rng.choices([*FAILURES, "hang", "hang", "poison"], k=rng.choice([0, 0, 0, 1, 2]))))
            job_ids.append((await node.client.jobs.create(rng.choice(FORMS), index, retry=RETRY, timeout_s=rng.choice([3, 3, 5]))).job_id)
        async with asyncio.TaskGroup() as faults:
            for number in range(30):
                await node.advance(s=600)  # The leases of a killed worker expire, and so do those of claims whose response was lost.
                worker = Worker(node, cases, rng, faults, has_hook=seed % 2)
                worker.kill_share = 0.4 * (number < 4)
                await worker.work(rng.uniform(0.2, 6) if number < 4 else 20)
                counts["shared calls"] += worker.sizes.total() - worker.sizes[1]
                statuses = [(await node.client.jobs.get(job_id)).status for job_id in job_ids]
                if {"SUCCEEDED", "DEAD", "CANCELLED"}.issuperset(statuses):
                    break
    for case, status in zip(cases, statuses, strict=True):
        if status == "SUCCEEDED" and not case.is_done:
            case.problems.add("a job succeeded without its work")
        elif status not in ("SUCCEEDED", "DEAD", "CANCELLED"):
            case.problems.add(f"a job is still {status}")
    problems = [f"{problem}: seed {seed}, case {index}" for index, case in enumerate(cases) for problem in sorted(case.problems)]
    return problems, counts + Counter(statuses)


def run_seed(seed):
    """Return the problems that one seed's jobs show, and how many of them ended in each status."""
    return generated.run_in_virtual_time(simulate(seed))


if __name__ == "__main__":
    sys.exit(generated.main(*map(int, sys.argv[1:]), run=run_seed))
