"""Generates handlers as applications write them, and judges each by its effects alone. `compare.py` runs this on several releases.

Unlike in `generated.py`, a case meets one event at a time that no release can influence, and no promise of the manual excuses a result.
A case is right if its job succeeds, no effect is repeated, and no work is missing except what the handler itself chose to do without.
"""

import asyncio
import functools
import gc
import itertools
import json
import sys
import time
from collections import Counter
from dataclasses import dataclass, field, replace
from random import Random

import anyio
import httpx

from tests.attempts import generated, lockstep
from tests.attempts.generated import CASES_PER_SEED, Declined, now_s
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
    effects: Counter = field(default_factory=Counter)
    finished: set = field(default_factory=set)
    given_up: set = field(default_factory=set)
    # What the handler has seen, by which `compare.py` recognises a known difference.
    notes: set = field(default_factory=set)

    def problems(self, status):
        found = [] if status == "SUCCEEDED" else ["failed"]
        if not found and steps_in(self.program) - self.finished - self.given_up:
            found.append("skipped")
        if any(count > 1 and name not in self.given_up for name, count in self.effects.items()):
            found.append("repeated")
        return found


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

    async def play(self, block):
        await getattr(self, block[0])(*block[1:])

    def begin(self, name):
        if name == self.case.failing_step:
            self.case.failing_step = None
            raise Declined
        self.case.effects[name] += 1

    async def step(self, seconds, name):
        async def work():
            self.begin(name)
            await (self.http.post(f"http://127.0.0.1/{seconds}") if self.http else asyncio.sleep(seconds))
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
                if BaseExceptionGroup("", [error]).subgroup(SoftTimeout):
                    self.case.notes.add("swallowed the soft timeout")

    async def tolerant_gather(self, _, blocks):
        for block, error in zip(blocks, await asyncio.gather(*map(self.play, blocks), return_exceptions=True), strict=True):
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
            self.case.notes.add("rolled back")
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


class Worker(generated.Worker):
    async def handle(self, job):
        case = self.cases[job.payload]
        await asyncio.sleep(case.starts_at_s - now_s())
        try:
            await Player(case, job, case.finished).play(case.program)
        except SoftTimeout:
            if case.event != "caught soft timeout":
                raise
            case.given_up |= steps_in(case.program)


def cases_of(seed):
    rng, cases = Random(seed), []
    for _ in range(CASES_PER_SEED):
        kinds = ["sequence", *rng.sample(KINDS, rng.randint(1, 3))]  # With few kinds, the same ones meet more often.
        program, event = generate(rng, kinds, itertools.count(), rng.choice([2, 2, 3])), rng.choice([*ATTEMPTS, "shutdown"])
        starts_at_s = SHUTDOWN_AT_S - rng.uniform(0, 0.3) if event == "shutdown" else 0
        cases.append(Case(program, event, starts_at_s, rng.choice(sorted(steps_in(program))) if event == "failure" else None))
    return cases


async def simulate(cases):
    jobs = []
    async with open_test_node(seed=0, settings={"cluster": {"group_count": 1}}) as node:
        for index, case in enumerate(cases):
            retry = generated.RETRY | {"max_attempts": ATTEMPTS[case.event]}
            jobs.append(await node.client.jobs.create("soft" if "soft" in case.event else "plain", index, retry=retry, timeout_s=600))
        for until_s in (SHUTDOWN_AT_S, 2 * SHUTDOWN_AT_S):
            await node.advance(s=0.01)
            await Worker(node, cases, None, None).work(until_s - now_s())
        statuses = [(await node.client.jobs.get(job.job_id)).status for job in jobs]
    return [{"problems": case.problems(status), "notes": sorted(case.notes)} for case, status in zip(cases, statuses, strict=True)]


def main():
    """Read a list of (seed, index) pairs, and print the verdict of each."""
    cached_cases = functools.cache(cases_of)
    cases, verdicts = (cached_cases(seed)[index] for seed, index in json.load(sys.stdin)), []
    gc.freeze()
    with lockstep.virtual_waits():
        while batch := list(itertools.islice(cases, CASES_PER_SEED)):
            verdicts += generated.run_in_virtual_time(simulate(batch), lockstep.AnyioLoop)
    print(json.dumps(verdicts))


if __name__ == "__main__":
    main()
