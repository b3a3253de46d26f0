"""What a job costs a node, counted and not timed, so that whoever else uses the machine has no part in it.

Counted are the instructions that the interpreter runs in the product's own code while jobs with keys go through the whole API in batches
of 100: a create, then a claim with its completion. They are the same from run to run, and most of what a job costs hangs on them; what C
and RocksDB do is for `benchmarks/scenarios/instructions.py`. A price worth paying moves the bound.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

import pytest
from msgspec.structs import replace

from tests.harness.http import call, open_api
from tests.harness.skips import compiled_or_skip
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.core.limits import RETRY_KEY_PREFIX
from wheelsched.core.placed_keys import format_place
from wheelsched.engine import fast_path, state_machine
from wheelsched.testing import open_test_node

BATCH: Final = 100
BATCHES: Final = 4
# Instructions a job, 1 to 3 % above the counts. With the caller's own keys, a batch is spread over all 8 groups.
CREATE_MAX, PAIR_MAX = 465, 930
PLACED_CREATE_MAX, PLACED_PAIR_MAX = 132, 290

pytestmark = pytest.mark.virtual_time
compiled_or_skip("rows")


@dataclass(slots=True)
class Count:
    instructions: int = 0


@contextmanager
def counted() -> Iterator[Count]:
    """Count what this thread runs of the product's code within the block."""
    count = Count()

    def within(_frame: FrameType, event: str, _argument: Any) -> Any:
        count.instructions += event == "opcode"
        return within

    def enter(frame: FrameType, _event: str, _argument: Any) -> Any:
        module = frame.f_globals["__name__"]
        is_waste = frame.f_code.co_qualname.startswith(one_more_object.__name__)
        if not (module.startswith("wheelsched.") or is_waste) or module == "wheelsched.store.memory":
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return within

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield count
    finally:
        sys.settrace(before)


def own_prefix(_batch: int) -> str:
    return ""


def placed_prefix(batch: int) -> str:
    """Return the start of a batch's keys as the SDK makes them, with each batch in another group."""
    return f"{RETRY_KEY_PREFIX}{format_place(0, batch * 128)} "


async def costs(key_prefix: Callable[[int], str] = own_prefix) -> tuple[float, float]:
    """Instructions a job: of its create, of its claim with its completion."""
    async with open_test_node(settings={"cluster": {"group_count": 8}}) as test_node:
        node = test_node.node
        open_api(node)

        async def create(number: int) -> None:
            jobs = [
                {"queue": "mail", "payload": {"n": place}, "idempotency_key": f"{key_prefix(number)}{number}-{place}"}
                for place in range(BATCH)
            ]
            assert len((await call(node, "POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]) == BATCH

        async def work() -> None:
            jobs = (await call(node, "POST", "/v1/claims", {"queues": ["mail"], "max": BATCH}))["jobs"]
            ends = [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]
            assert len((await call(node, "POST", "/v1/attempts:complete", {"completions": ends}))["results"]) == BATCH

        await create(0)  # what is done once is done
        await work()
        with counted() as creating:
            for number in range(1, 1 + BATCHES):
                await create(number)
        with counted() as working:
            for _ in range(BATCHES):
                await work()
    return creating.instructions / BATCH / BATCHES, working.instructions / BATCH / BATCHES


@pytest.mark.slow
async def test_a_job_costs_no_more_than_it_did() -> None:
    create, pair = await costs()
    assert (create <= CREATE_MAX, pair <= PAIR_MAX) == (True, True), f"{create:.0f} and {pair:.0f} instructions a job"


@pytest.mark.slow
async def test_a_job_with_a_placed_key_of_the_sdk_costs_much_less() -> None:
    create, pair = await costs(placed_prefix)
    assert (create <= PLACED_CREATE_MAX, pair <= PLACED_PAIR_MAX) == (True, True), f"{create:.0f} and {pair:.0f} instructions a job"


def one_more_object(commands: Any, cached_jobs: Any, unread: Any = state_machine._unread) -> Any:
    return unread([replace(command) for command in commands], cached_jobs)


def review_all(replicas: MultiRaft, _member: object) -> None:
    for member in replicas._replicas.values():
        replicas._leaderships.review(member)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "waste"),
    [(fast_path, "COMPILED_RULES", None), (MultiRaft, "_review", review_all), (state_machine, "_unread", one_more_object)],
    ids=["each job by itself", "all groups reviewed for each entry", "one more object a job"],
)
async def test_a_waste_breaks_the_bound(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, waste: object) -> None:
    monkeypatch.setattr(owner, name, waste)
    create, pair = await costs(placed_prefix)
    assert create > PLACED_CREATE_MAX or pair > PLACED_PAIR_MAX
