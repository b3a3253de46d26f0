"""Generates handlers as applications write them, and judges each by its effects alone. `compare.py` runs this on several releases.

Unlike in `generated.py`, a case meets one event at a time that no release can influence, and no promise of the manual makes a result right.
A case is right if its job succeeds, no effect is repeated, and no work is missing except what the handler itself chose to do without.
Each wrong step also gets the cause that its handler saw, which `compare.py` looks up among the manual's limits.
"""

import asyncio
import functools
import gc
import itertools
import json
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from random import Random

import anyio
import httpx

from tests.attempts import generated, lockstep
from tests.attempts.generated import Declined, now_s
from wheelsched.testing import open_test_node
from wheelsched.worker import SoftTimeout

# A job has only the attempts that its event calls for.
ATTEMPTS = {"nothing": 1, "failure": 2, "shutdown": 1, "soft timeout": 30, "caught soft timeout": 1}
KINDS = (
    "sequence",
    "gather",
    "task_group",
    "anyio_group",
    "tolerant_loop",
    "tolerant_gather",
    "client",
    "transaction",
    "deadline",
    "anyio_deadline",
)
SHUTDOWN_AT_S = 40
# In the last cases of a seed, the handler leaves tasks to an `around` hook. These are methods of `Player`.
HOOKS = ("waiting_hook", "forgiving_hook", "task_group_hook", "client_hook")
CASES_PER_SEED = generated.CASES_PER_SEED + 10
UNEXPLAINED = "unexplained"


def generate(rng, kinds, names, depth):
    """Return a block: its kind, a number of seconds, and either a step's name or the blocks in it."""
    if depth == 0 or rng.random() < 0.15:
        return ("thread" if rng.random() < 0.1 else "step", round(rng.uniform(0, rng.choice([0.05, 1.4, 1.4, 1.4])), 4), str(next(names)))
    return (
        rng.choice(kinds),
        round(rng.uniform(0, 1.5), 4),
        [generate(rng, kinds, names, depth - 1) for _ in range(rng.choice([2, 2, 3]))],
    )


def steps_in(*blocks):
    return {name for _, _, inner in blocks for name in ([inner] if isinstance(inner, str) else steps_in(*inner))}


@dataclass
class Case:
    program: tuple
    event: str
    starts_at_s: float
    failing_step: str | None
    hook: str | None = None
    effects: Counter = field(default_factory=Counter)
    finished: set = field(default_factory=set)
    given_up: set = field(default_factory=set)
    # For each step, why its work was dropped, and why it was interrupted after its effect.
    dropped_by: dict = field(default_factory=dict)
    cut_by: dict = field(default_factory=dict)
    failed_by: str = UNEXPLAINED

    def problems(self, status):
        """Return each problem with its cause."""
        repeated = {name for name, count in self.effects.items() if count > 1} - self.given_up
        found = {f"repeated: {self.cut_by.get(name, UNEXPLAINED)}" for name in repeated}
        if status != "SUCCEEDED":
            return [f"failed: {self.failed_by}", *sorted(found)]
        skipped = steps_in(self.program) - self.finished - self.given_up
        return sorted(found | {f"skipped: {self.dropped_by.get(name, UNEXPLAINED)}" for name in skipped})

    def note_dropped(self, blocks, cause):
        self.dropped_by |= dict.fromkeys(steps_in(*blocks), cause)


class Bank(httpx.AsyncBaseTransport):
    """Responds after the number of seconds in the path, unless the client has been closed by then."""

    is_closed = False

    async def handle_async_request(self, request):
        await asyncio.sleep(float(request.url.path[1:]))
        if self.is_closed:
            raise httpx.ReadError("the connection was closed")
        return httpx.Response(200)

    async def aclose(self):
        self.is_closed = True


@dataclass
class Player:
    """Has one method for each kind of block. `finished` is the case's own set, or that of the open transaction."""

    case: Case
    job: object
    finished: set
    http: httpx.AsyncClient | None = None
    inside: tuple = ()  # the kinds of the enclosing blocks

    async def play(self, block):
        await getattr(replace(self, inside=(*self.inside, block[0])), block[0])(*block[1:])

    def begin(self, name):
        if name == self.case.failing_step:
            self.case.failing_step = None
            raise Declined
        self.case.effects[name] += 1

    def cause_of(self, error, began_after_failure):
        """Return why a step was interrupted, if a sibling's failure may do that."""
        if self.case.event != "failure":
            return UNEXPLAINED
        if isinstance(error, httpx.ReadError) or (isinstance(error, RuntimeError) and self.http and self.http.is_closed):
            return "closed client" if {"client", "gather"} & {*self.inside} else UNEXPLAINED
        if "anyio_group" in self.inside:
            return "anyio group"
        group_count = self.inside.count("task_group") + (self.case.hook in ("task_group_hook", "client_hook"))
        return "nested group" if group_count > 1 and began_after_failure else UNEXPLAINED

    async def step(self, seconds, name):
        async def work():
            self.begin(name)
            began_after_failure = self.case.failing_step is None
            try:
                await (self.http.post(f"http://127.0.0.1/{seconds}") if self.http else asyncio.sleep(seconds))
            except BaseException as error:
                self.case.cut_by[name] = self.cause_of(error, began_after_failure)
                raise
            self.finished.add(name)

        await self.job.step(name, work)

    async def thread(self, seconds, name):
        def work():
            self.begin(name)
            time.sleep(seconds)
            self.finished.add(name)

        await lockstep.to_thread(lambda: self.job.step_blocking(name, work))

    async def sequence(self, _, blocks):
        for block in blocks:
            await self.play(block)

    async def gather(self, _, blocks):
        await asyncio.gather(*map(self.play, blocks))

    async def task_group(self, _, blocks):
        async with asyncio.TaskGroup() as group:
            for block in blocks:
                group.create_task(self.play(block))

    async def anyio_group(self, _, blocks):
        async with anyio.create_task_group() as group:
            for block in blocks:
                group.start_soon(self.play, block)

    def tolerate(self, block, error):
        if BaseExceptionGroup("", [error]).subgroup(Declined):
            self.case.given_up |= steps_in(block)

    async def tolerant_loop(self, _, blocks):
        for block in blocks:
            try:
                await self.play(block)
            except Exception as error:
                self.tolerate(block, error)

    async def tolerant_gather(self, _, blocks):
        tasks = [asyncio.create_task(self.play(block)) for block in blocks]
        try:
            errors = await asyncio.gather(*tasks, return_exceptions=True)
        except asyncio.CancelledError:
            # asyncio takes the message from the last task, and anyio needs it to recognise its own cancellation.
            if "anyio_deadline" in self.inside and not tasks[-1].cancelled():
                self.case.failed_by = "anyio deadline around gather"
            raise
        for block, error in zip(blocks, errors, strict=True):
            if error is not None:
                self.tolerate(block, error)

    async def client(self, _, blocks):
        async with httpx.AsyncClient(transport=Bank(), trust_env=False) as http:
            await replace(self, http=http).gather(_, blocks)

    async def transaction(self, _, blocks):
        inner = replace(self, finished=set())
        try:
            await inner.sequence(_, blocks)
        except BaseException:
            self.case.note_dropped(blocks, "rollback")
            raise
        self.finished |= inner.finished

    async def deadline(self, seconds, blocks):
        try:
            async with asyncio.timeout(seconds) as limit:
                await self.sequence(seconds, blocks)
        except TimeoutError:
            pass
        finally:
            self.case.given_up |= steps_in(*blocks) if limit.expired() else set()

    async def anyio_deadline(self, seconds, blocks):
        try:
            with anyio.move_on_after(seconds + 7e-7) as limit:  # anyio spins if rounding makes its timer early.
                await self.sequence(seconds, blocks)
        finally:
            self.case.given_up |= steps_in(*blocks) if limit.cancel_called else set()

    # Each hook yields a function that starts a block in a task which the hook owns.

    @asynccontextmanager
    async def waiting_hook(self):
        tasks = []
        yield lambda block: tasks.append(asyncio.create_task(self.play(block)))
        await asyncio.gather(*tasks)

    @asynccontextmanager
    async def forgiving_hook(self):
        tasks = []
        try:
            yield lambda block: tasks.append(asyncio.create_task(self.tolerant_gather(0, [block])))
        except* Declined as error:
            self.tolerate(self.case.program[2][0], error)
        await asyncio.gather(*tasks)

    @asynccontextmanager
    async def task_group_hook(self):
        async with asyncio.TaskGroup() as group:
            yield lambda block: group.create_task(self.play(block))

    @asynccontextmanager
    async def client_hook(self):
        async with httpx.AsyncClient(transport=Bank(), trust_env=False) as self.http, self.task_group_hook() as start:
            yield start


@contextmanager
def catching_soft_timeout(case):
    try:
        yield
    except (SoftTimeout, BaseExceptionGroup) as error:
        # A hook's task group wraps whatever the handler raises.
        errors = error.exceptions if case.hook and isinstance(error, BaseExceptionGroup) else [error]
        if case.event != "caught soft timeout" or not all(isinstance(each, SoftTimeout) for each in errors):
            raise
        case.given_up |= steps_in(case.program)


class Worker(generated.Worker):
    async def handle(self, job):
        case = self.cases[job.payload]
        await asyncio.sleep(case.starts_at_s - now_s())
        with catching_soft_timeout(case):
            await Player(case, job, case.finished).play(case.program)


class HookedWorker(generated.Worker):
    """Its handler plays the first block of a program, and leaves the others to its hook."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.app.around(self.own_tasks)

    async def own_tasks(self, job):
        case = self.cases[job.payload]
        job.state.player = Player(case, job, case.finished)
        with catching_soft_timeout(case):
            async with getattr(job.state.player, case.hook)() as job.state.start:
                yield

    async def handle(self, job):
        case = self.cases[job.payload]
        await asyncio.sleep(case.starts_at_s - now_s())
        own, *others = case.program[2]
        for block in others:
            job.state.start(block)
        await job.state.player.play(own)


def cases_of(seed):
    rng, cases = Random(seed), []
    for index in range(CASES_PER_SEED):
        kinds = ["sequence", *rng.sample(KINDS, rng.randint(1, 3))]  # With few kinds, the same ones meet more often.
        names, hook = itertools.count(), None
        if index < generated.CASES_PER_SEED:
            program, event = generate(rng, kinds, names, rng.choice([2, 2, 3])), rng.choice([*ATTEMPTS, "shutdown"])
        else:
            hook, event = rng.choice(HOOKS), rng.choice([*ATTEMPTS, "failure", "failure"])
            program = (hook, 0, [generate(rng, kinds, names, depth) for depth in (2, 1, 1)])
        starts_at_s = SHUTDOWN_AT_S - rng.uniform(0, 0.3) if event == "shutdown" else 0
        cases.append(Case(program, event, starts_at_s, rng.choice(sorted(steps_in(program))) if event == "failure" else None, hook))
    return cases


async def simulate(cases):
    jobs, worker = [], HookedWorker if cases[0].hook else Worker
    async with open_test_node(seed=0, settings={"cluster": {"group_count": 1}}) as node:
        for index, case in enumerate(cases):
            retry = generated.RETRY | {"max_attempts": ATTEMPTS[case.event]}
            jobs.append(await node.client.jobs.create("soft" if "soft" in case.event else "plain", index, retry=retry, timeout_s=600))
        for until_s in (SHUTDOWN_AT_S, 2 * SHUTDOWN_AT_S):
            await node.advance(s=0.01)
            await worker(node, cases, None, None).work(until_s - now_s())
        statuses = [(await node.client.jobs.get(job.job_id)).status for job in jobs]
    return [case.problems(status) for case, status in zip(cases, statuses, strict=True)]


def main():
    """Read a list of (seed, index) pairs, and print the problems of each."""
    cached_cases = functools.cache(cases_of)
    cases, verdicts = [cached_cases(seed)[index] for seed, index in json.load(sys.stdin)], {}
    gc.freeze()
    with lockstep.virtual_waits():
        for remaining in ((case for case in cases if not case.hook), (case for case in cases if case.hook)):
            while batch := list(itertools.islice(remaining, generated.CASES_PER_SEED)):
                verdicts.update(zip(map(id, batch), generated.run_in_virtual_time(simulate(batch), lockstep.AnyioLoop), strict=True))
    print(json.dumps([verdicts[id(case)] for case in cases]))


if __name__ == "__main__":
    main()
