"""Generates handlers from steps, `try` blocks and acknowledgements, and interrupts them at random. Their effects are not idempotent.

The real worker runs them against a real node, in virtual time. Only the worker's threads are replaced. To run 10,000 cases:

    python -m tests.attempts.generated 0 200
"""

import asyncio
import itertools
import logging
import math
import sys
from collections import Counter
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from random import Random
from unittest.mock import patch

from structlog.testing import capture_logs

from tests.harness.virtual_loop import VirtualLoop
from wheelsched.client import AsyncClient
from wheelsched.core.errors import WheelschedError
from wheelsched.testing import open_test_node
from wheelsched.testing.direct import DirectTransport
from wheelsched.worker import App

CASES_PER_SEED = 50
GRACE_S = 3
SOFT_TIMEOUT_S = 2
RETRY = {"max_attempts": 5, "initial_backoff_s": 0, "max_backoff_s": 0}


class Declined(Exception):
    """A step's own failure, which comes before its effect."""


def generate(rng, names, depth):
    """Return a block: `("step", name, seconds, failures)`, or a kind followed by the blocks in it."""
    if depth == 0 or rng.random() < 0.3:
        return ("step", str(next(names)), rng.uniform(0, 4 if rng.random() < 0.1 else 1), rng.choice([0] * 7 + [1, 2]))
    kind = rng.choice(["sequence", "gather", "task group", "swallow", "swallow all", "wrap"])
    return (kind, *(generate(rng, names, depth - 1) for _ in range(rng.randint(1, 2) + (kind in ("gather", "task group")))))


def steps_in(block):
    return {block[1]} if block[0] == "step" else {name for inner in block[1:] for name in steps_in(inner)}


def now_s():
    return asyncio.get_running_loop().time()


@dataclass
class Case:
    program: tuple
    runs: list = field(default_factory=list)
    # For each step that has had its effect, whether docs/start/guarantees.md allows it to run again.
    may_repeat: dict = field(default_factory=dict)
    problems: list = field(default_factory=list)


class Run:
    """One call of a generated handler. It judges by its own clock, and asks the worker nothing."""

    def __init__(self, case, job, worker):
        self.case, self.job, self.worker, self.number = case, job, worker, len(case.runs)
        limit_s = (SOFT_TIMEOUT_S + job.remaining_s) / 2 if job.queue == "soft" else job.remaining_s
        self.cut_at_s = now_s() + limit_s - 0.002  # the worker counts in whole milliseconds
        self.is_acknowledged = self.has_lost_lease = False
        self.soft_at_s = now_s() + SOFT_TIMEOUT_S - 0.002 if job.queue == "soft" else math.inf
        self.declined = set()
        self.soft_timed_out = set()
        self.try_blocks = []
        if case.runs and case.runs[-1].is_acknowledged and not case.runs[-1].declined:
            case.problems.append("acknowledged work was repeated")
        case.runs.append(self)

    async def play(self, block):
        kind, *inner = block
        if kind == "step":
            await self.step(*inner)
        elif kind == "acknowledge":
            await self.job.acknowledge()
            self.is_acknowledged = True
        elif kind == "sequence":
            for each in inner:
                await self.play(each)
        elif kind == "gather":
            await asyncio.gather(*map(self.play, inner))
        elif kind == "task group":
            async with asyncio.TaskGroup() as group:
                for each in inner:
                    group.create_task(self.play(each))
        elif kind == "wrap":
            try:
                await self.play(("sequence", *inner))
            except (Exception, asyncio.CancelledError) as error:
                raise RuntimeError("the work has failed") from error
        else:
            self.try_blocks.append(steps_in(block))
            with suppress(Exception) if kind == "swallow" else suppress(Exception, asyncio.CancelledError):
                await self.play(("sequence", *inner))

    async def step(self, name, seconds, failures):
        began_s, ended_s = now_s(), math.inf

        def may_repeat():
            grace_ends_s = self.worker.stopped_at_s + GRACE_S
            was_allowed = self.is_acknowledged or began_s < grace_ends_s - GRACE_S / 2 + 1e-3
            return ended_s >= self.cut_at_s or (was_allowed and ended_s >= grace_ends_s - 1e-3)

        async def work():
            await asyncio.sleep(seconds / 2)
            if self.number < failures:
                self.declined.add(name)
                raise Declined
            # A run that has unknowingly lost its lease may overlap with its successor.
            if not self.has_lost_lease and name in self.case.may_repeat and not self.case.may_repeat[name]():
                self.case.problems.append("a step was repeated")
            self.case.may_repeat[name] = lambda: may_repeat() if ended_s < math.inf else now_s() >= self.cut_at_s
            await asyncio.sleep(seconds / 2)

        try:
            await self.job.step(name, work)
        except BaseException:
            # The other steps now have half the remaining time.
            self.cut_at_s = min(self.cut_at_s, now_s() + self.job.remaining_s / 2 - 0.002)
            if now_s() >= self.soft_at_s:
                self.soft_timed_out.add(name)
            raise
        finally:
            ended_s = now_s()

    def skipped(self):
        """Return the steps that never had their effect, except those that the handler gave up after its own failure or a soft timeout."""
        given_up = {name for block in self.try_blocks if block & (self.declined | self.soft_timed_out) for name in block}
        return steps_in(self.case.program) - given_up - self.case.may_repeat.keys()


class SlowTransport(DirectTransport):
    """Delays checkpoints and acknowledgements in both directions, so that interruptions also strike while they travel."""

    async def exchange(self, address, request):
        if not request.target.endswith((":checkpoint", ":acknowledge")):
            return await super().exchange(address, request)
        await asyncio.sleep(0.0313)
        response = await super().exchange(address, request)
        await asyncio.sleep(0.0313)
        return response


class Worker:
    """An app that runs the cases. It also stands in for the heartbeat thread, which would report cancellations and lost leases."""

    sent = missed = 0

    def __init__(self, node, cases, rng, faults):
        self.node, self.cases, self.rng, self.faults = node, cases, rng, faults
        self.stopped_at_s = math.inf
        self.app = App("http://127.0.0.1:1", slots=2 * CASES_PER_SEED, grace_s=GRACE_S, job_logs="never")
        self.app.task("plain")(self.handle)
        self.app.task("soft", soft_timeout_s=SOFT_TIMEOUT_S)(self.handle)

    def as_heartbeats(self, *_, owner, **__):
        self.owner = owner
        return self

    def is_held(self, *_, **__):
        return True

    start = stop = add = remove = report_progress = is_held

    async def handle(self, job):
        run = Run(self.cases[job.payload], job, self)
        if self.rng.random() < 0.15:
            self.faults.create_task(self.interrupt(run))
        await run.play(run.case.program)

    async def interrupt(self, run):
        await asyncio.sleep(self.rng.uniform(0, 3))
        token, is_cancelled = run.job.lease_token, self.rng.random() < 0.4
        with suppress(WheelschedError):
            await (self.node.client.jobs.cancel(run.job.job_id) if is_cancelled else self.node.client.release(token))
            run.cut_at_s, run.has_lost_lease = min(run.cut_at_s, now_s()), not is_cancelled
            await asyncio.sleep(self.rng.uniform(0, 1))
            self.owner.on_cancel_requested(token) if is_cancelled else self.owner.on_lease_lost(token, "stale")

    def transport(self):
        return SlowTransport(self.node)

    def shut_down(self):
        self.app.stop()

    async def work(self, for_s):
        # The modules are found through their classes, so that this also runs on releases with another layout.
        runner = sys.modules[sys.modules[App.__module__].Runner.__module__]
        with (
            patch.object(runner, "AsyncClient", lambda *_, **__: AsyncClient(transport=self.transport())),
            patch.object(runner, "watching", lambda *_: nullcontext()),
            patch.object(sys.modules[runner.ClaimLoops.__module__].StallWatch, "watching", lambda *_: nullcontext()),
            patch.object(runner.attempts, "Heartbeats", self.as_heartbeats),
            patch.object(runner.distributions, "are_both_installed", lambda: False),
        ):
            serving = asyncio.create_task(self.app.serve())
            await asyncio.sleep(for_s)
            self.stopped_at_s = now_s()
            self.shut_down()
            await serving


async def simulate(seed):
    rng, cases, job_ids, statuses = Random(seed), [], [], Counter()
    async with open_test_node(seed=seed, settings={"cluster": {"group_count": 1}}) as node:
        for index in range(CASES_PER_SEED):
            names = itertools.count()
            blocks = [generate(rng, names, rng.randint(1, 3)) for _ in range(rng.randint(1, 3))]
            if rng.random() < 0.25:
                blocks.insert(rng.randrange(len(blocks)), ("acknowledge",))
            cases.append(Case(("sequence", *blocks)))
            queue, timeout_s = rng.choice(["plain", "plain", "soft"]), rng.choice([3, 5, 600])
            job_ids.append((await node.client.jobs.create(queue, index, retry=RETRY, timeout_s=timeout_s)).job_id)
        async with asyncio.TaskGroup() as faults:
            for for_s in (rng.uniform(0.1, 2), rng.uniform(0.1, 4), 60):
                await node.advance(s=0.01)
                await Worker(node, cases, rng, faults).work(for_s)
        for case, job_id in zip(cases, job_ids, strict=True):
            statuses[status := (await node.client.jobs.get(job_id)).status] += 1
            if status == "SUCCEEDED" and case.runs[-1].skipped():
                case.problems.append("the job succeeded without a step")
            elif status not in ("SUCCEEDED", "DEAD", "CANCELLED"):
                case.problems.append(f"the job is still {status}")
    found = [(problem, index, case.program) for index, case in enumerate(cases) for problem in sorted(set(case.problems))]
    return [f"{problem}: seed {seed}, case {index}, {program}" for problem, index, program in found], statuses


def run_seed(seed):
    """Return the problems that one seed's cases show, and how many of their jobs ended in each status."""
    return run_in_virtual_time(simulate(seed))


def run_in_virtual_time(coroutine, loop_factory=VirtualLoop):
    with ExitStack() as stack:
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()
        stack.enter_context(capture_logs())
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))
        loop = runner.get_loop()
        stack.enter_context(patch("time.clock_gettime_ns", lambda _: loop.time_us() * 1000))
        return runner.run(coroutine)


def main(first, end, run=run_seed):
    totals, has_problems = Counter(), False
    for seed in range(first, end):
        problems, statuses = run(seed)
        totals += statuses + Counter(problem.partition(":")[0] for problem in problems)
        has_problems |= bool(problems)
        for problem in problems:
            print(problem)
    print(dict(totals))
    return has_problems


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
