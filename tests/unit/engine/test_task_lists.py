"""`on_conflict` finds a task's jobs however many jobs of other tasks have the same key, and does not read those."""

import random
from itertools import batched

import pytest
from msgspec.structs import replace

from tests.formats.golden import DATA, Replica
from tests.harness.key_checks import check_key_index
from tests.support.builders import NOW_MS, EngineGroup, must
from tests.unit.engine.test_replaced_jobs import MONTH_MS, keyed
from wheelsched.core import limits
from wheelsched.core.ids import job_id_for_key, key_digest
from wheelsched.engine import fast_path
from wheelsched.model import commands as c
from wheelsched.model import keys
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.states import Outcome
from wheelsched.store.memory import MemoryStore


def rows_touched(other_count, on_conflict, kind, monkeypatch):
    """Return how many rows one create reads and writes, when its task's only job is older than all the others."""
    replica, reads = Replica(), []

    def apply(*commands):
        return replica.apply(DATA, c.encode_entry(c.EntryPayload(NEWEST_FORMAT, NOW_MS, list(commands))))[1]

    def counted(read):
        def count(self, *args):
            result = read(self, *args)
            reads.append(len(result) if isinstance(result, list) else 1)
            return result

        return count

    _, first = apply(c.RaiseFormat(NEWEST_FORMAT), keyed("first", delay_ms=MONTH_MS))
    other = keyed("other", "import", OnConflict.ALLOW, delay_ms=MONTH_MS)
    for numbers in batched(range(other_count), 500, strict=False):
        apply(*(replace(other, job_id=number.to_bytes(16)) for number in numbers))
    replica.written.clear()
    with monkeypatch.context() as patch:
        for name in ("get", "multiget", "scan", "scan_back"):
            patch.setattr(MemoryStore, name, counted(getattr(MemoryStore, name)))
        (reply,) = apply(keyed("second", on_conflict=on_conflict, kind=kind, delay_ms=MONTH_MS))
    assert (reply.refusal, reply.others) == ("", (first.state.job_id,))
    return sum(reads) + len(replica.written)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_count", "on_conflict", "kind"),
    [
        (1_500, OnConflict.REPLACE, c.CreateWithKey),
        (1_500, OnConflict.REPLACE_PAYLOAD, c.CreateInOrder),
        (1_500, OnConflict.KEEP, c.CreateWithKey),
        pytest.param(100_000, OnConflict.REPLACE, c.CreateWithKey, marks=pytest.mark.soak),
    ],
)
def test_a_conflict_costs_the_same_beside_many_jobs_as_beside_ten(other_count, on_conflict, kind, monkeypatch):
    few, many = (rows_touched(count, on_conflict, kind, monkeypatch) for count in (10, other_count))
    print(f"rows read and written: {few} beside 10 jobs, {many} beside {other_count}")
    assert 0 < many <= few


@pytest.mark.parametrize(("task", "refusal"), [("send", ""), ("import", "too-many-to-replace"), ("", "too-many-to-replace")])
def test_the_limit_counts_only_the_jobs_that_conflict(task, refusal, monkeypatch):
    monkeypatch.setattr(limits, "REPLACED_JOBS_MAX", 10)
    group = EngineGroup()
    group.apply(keyed("first"), *(keyed(f"other{number}", "import", OnConflict.ALLOW) for number in range(11)))
    assert group.do(keyed("second", task)).refusal == refusal


@pytest.mark.slow
@pytest.mark.parametrize("is_plain", [False, True], ids=["as built", "plain"])
@pytest.mark.parametrize("seed", range(3))
def test_the_lists_follow_random_changes_across_the_switch(seed, is_plain, monkeypatch):
    if is_plain:
        monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
    rng, group, digest = random.Random(seed), EngineGroup(group=0), key_digest("acme", "mail", "customer-7")
    group.state.format = 8
    tasks = {}  # of the unfinished jobs, in creation order
    listed_count = 0

    def new(task, on_conflict):
        return replace(keyed("new", task, on_conflict), job_id=job_id_for_key(digest, "", rng.randbytes(16)))

    for step in range(150):
        if step == 30:
            group.do(c.RaiseFormat(9))
        task, chance = rng.choice(("send", "index", "import") * 3 + ("",)), rng.random()
        rivals = tuple(job_id for job_id, other in tasks.items() if not task or other in ("", task))
        if chance < 0.4 or not tasks:
            for reply in group.apply(*(new(task, OnConflict.ALLOW) for _ in range(rng.randint(1, 3)))):
                tasks[must(reply).job_id] = task
        elif chance < 0.55:
            added, reply = group.apply(new(task, OnConflict.ALLOW), new(task, OnConflict.REPLACE))
            assert sorted(reply.others) == sorted((*rivals, added.state.job_id))
            tasks = {job_id: other for job_id, other in tasks.items() if job_id not in rivals} | {reply.state.job_id: task}
        elif chance < 0.65 and rivals:
            assert group.do(new(task, OnConflict.KEEP)).others[0] in rivals
        elif chance < 0.8:
            tasks[job_id := rng.choice(list(tasks))] = task
            must(group.do(c.UpdateJob(job_id, "acme", spec_changes={"labels": {"task": task} if task else {}})))
        else:
            job = group.claim(group.state_of(rng.choice(list(tasks))))
            group.do(c.Complete(job.job_id, job.attempt, job.fencing, Outcome.FATAL_FAILURE, 0))
            if rng.random() < 0.5:
                must(group.do(c.Redrive(job.job_id, "acme")))
            else:
                del tasks[job.job_id]
        rows = group.reader.families[keys.SCHEDULES]
        check_key_index(map(group.state_of, tasks), rows, 1)
        listed_count += any(key[2:3] == b"l" and len(key) == 20 for key in rows)
        assert step >= 30 or not listed_count
    assert listed_count > 30
