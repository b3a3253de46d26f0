"""Runs real Celery workers through random faults and a shutdown, and checks what their tasks saw.

    python -m tests.sim celery --seeds 50                     new seeds
    python -m tests.sim celery --seed 7 --release 7d1717f1    this seed, with the workers of an earlier release

A task that never started runs later, a task that ended is recorded, an ordinary task never runs twice, and an idle worker has all its
slots. Only a worker that is killed may lose outcomes. It may leave tasks that it was about to start as dead letters, and so may a cold
shutdown that interrupts the replacement of a process. A seed fixes the plan, but not the timing.
"""

import argparse
import io
import random
import signal
import sys
import tempfile
import time
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path

from sdk.conformance.proxy import Effect
from tests.harness.celery_proxy import running_proxy
from tests.harness.celery_workers import WAIT_S, Shop, broker_url, wait_for
from tests.harness.process import NodeProcess
from tests.sim.seed_options import add_seed_options, seeds_of
from wheelsched.client import Client

# What can go wrong in the application: a method of the task's request raises, or `throws` is a list.
MISTAKES = ("on_accepted", "on_success", "on_failure", "on_retry", "throws")
CHOICES = {
    "pool": ["prefork", "prefork", "prefork", "threads", "solo", "gevent", "eventlet"],
    "slots": [1, 2, 3, 30],
    "prefetch": [1, 2, 5],
    "late_share": [0, 0.5, 1],
    "signal": ["SIGTERM", "SIGTERM", "SIGINT", "SIGQUIT", "SIGQUIT", "SIGQUIT", "SIGKILL"],
    "signal_after_s": [-5, -0.1, 0.1, 0.5, 2],
    "tasks_per_process": [None, None, 1, 3],
    "process_init_s": [0, 3],
    "mistake_share": [0, 0, 0.5],
    "loss_share": [0, 0, 0.15],
    "delay_s": [0, 0.02, 0.3],
}
# Independent choices seldom strain one mechanism, so half of the seeds narrow them: to a deep prefetch from a slow node, to processes
# that are being replaced, or to an application that is full of mistakes.
STRAINS = (
    {"pool": ["threads", "gevent", "eventlet"], "slots": [30], "prefetch": [5], "delay_s": [0.3], "signal_after_s": [-5, -5, 0.5]},
    {"pool": ["prefork"], "tasks_per_process": [1], "process_init_s": [5], "signal_after_s": [0.5, 4]},
    {"mistake_share": [1]},
    *[{}] * 3,
)


@dataclass(frozen=True)
class Plan:
    """`signal_after_s` counts from when the tasks that fill the slots may end. If it is negative, the signal comes first."""

    pool: str
    slots: int
    prefetch: int
    late_share: float
    signal: str
    signal_after_s: float
    tasks_per_process: int | None
    process_init_s: float
    mistake_share: float
    loss_share: float
    delay_s: float

    @classmethod
    def draw(cls, rng):
        plan = cls(**{name: rng.choice(values) for name, values in (CHOICES | rng.choice(STRAINS)).items()})
        slots = min(plan.slots, {"solo": 1, "prefork": 3}.get(plan.pool, plan.slots))
        return replace(plan, slots=slots, signal_after_s=round(plan.signal_after_s * rng.uniform(0.5, 1), 3))


class Trial:
    def __init__(self, plan, rng, shop, client, proxy):
        self.plan, self.rng, self.shop, self.client, self.proxy = plan, rng, shop, client, proxy
        self.tasks = {}  # by id: whether it has `acks_late`, and how it ends
        self._losses = random.Random(rng.random())

    def send(self, count, endings, *, is_held=False):
        names, rng = [f"t{len(self.tasks) + index}" for index in range(count)], self.rng
        for name in names:
            is_late, ending = self.tasks[name] = rng.random() < self.plan.late_share, rng.choice(endings)
            mistake = rng.choice(MISTAKES) if rng.random() < self.plan.mistake_share else None
            task = "traced" + "_late" * is_late + "_with_throws_list" * (mistake == "throws")
            self.shop.send(task, ending, mistake, None if is_held else rng.choice([0, 0.02, 0.1]), task_id=name)
        return names

    def lose(self, call):
        if (call.kind != "other" or "job_key" in call.fields) and self._losses.random() < self.plan.loss_share:
            return self._losses.choice([Effect.LOSE_RESPONSE, Effect.LOSE_REQUEST, Effect.REJECT_503])
        return None

    def wait_until_idle(self, what):
        def is_idle():
            time.sleep(0.2)
            return not self.client.jobs.list(queue="celery", status=["QUEUED", "RUNNING", "RETRYING", "SCHEDULED"], limit=1).items

        wait_for(lambda: is_idle() and is_idle(), what)  # One listing can miss a job that is changing its status.

    def play(self):
        plan, shop = self.plan, self.shop
        self.proxy.delay_s, self.proxy.choose = plan.delay_s, self.lose
        self.send(min(2 + plan.slots, 8), ["return", "raise", "retry"])
        worker = shop.start_worker("-E", pool=plan.pool, concurrency=plan.slots, url=self.proxy.url)
        self.wait_until_idle("the first tasks to be recorded")

        held = self.send(plan.slots, ["return", "raise"], is_held=True)
        wait_for(lambda: shop.runs().keys() >= {f"start {name}.0" for name in held}, "a task in each slot of the idle worker")
        self.send(plan.slots * plan.prefetch + 5, ["return", "return", "raise"])
        (shop.folder / "init-s").write_text(str(plan.process_init_s))

        def stop():
            shop.kill(worker) if plan.signal == "SIGKILL" else worker.send_signal(signal.Signals[plan.signal])

        first, second = (lambda: shop.let_go("traced"), stop)[:: 1 if plan.signal_after_s > 0 else -1]
        first()
        time.sleep(abs(plan.signal_after_s))
        second()
        wait_for(lambda: worker.poll() is not None, "the worker to exit")
        assert plan.signal == "SIGKILL" or worker.returncode >= 0, f"the worker crashed with signal {-worker.returncode}"
        before = shop.runs()
        shop.start_worker(pool="threads", concurrency=16)
        self.wait_until_idle("the next worker to finish the tasks")
        faults = list(self.faults(before, shop.runs()))
        assert not faults, f"{len(faults)} faults: {'; '.join(faults[:5])}"

    def faults(self, before, after):
        """Compare the jobs with what the tasks had noted `before` the first worker was gone, and `after` the second had finished."""
        is_killed, is_cold = self.plan.signal == "SIGKILL", self.plan.signal == "SIGQUIT"
        jobs = [(f"{job.job_key}.{job.labels.get('retry', 0)}", job) for job in self.client.jobs.iterate(queue="celery")]
        expected = [f"{name}.{retry}" for name, (_, ending) in self.tasks.items() for retry in range(1 + (ending == "retry"))]
        if sorted(name for name, _ in jobs) != sorted(expected):
            yield f"there are {len(jobs)} jobs for {len(expected)} messages"
        # A signal during a fork breaks the pool's stop. Each new process may then hold a task, and nobody learns whether it has read it.
        excuses = self.plan.slots if is_killed or before["fork during a cold shutdown"] else 0
        for name, job in jobs:
            (is_late, ending), starts = self.tasks[job.job_key], after[f"start {name}"]
            # A cold shutdown can stop a task before its first line or after its last, so there the pool's callbacks are the evidence.
            has_started = starts or (is_cold and not is_late and before[f"on_accepted {name}"])
            has_ended = before[f"returned {name}"] if is_cold else before[f"end {name}"] and not is_killed
            is_lost = job.status == "DEAD" and self.client.jobs.get(job.job_id).last_error.get("type") == "worker_lost"
            is_recorded = after[f"end {name}"] and not is_lost and job.status == ("DEAD" if ending == "raise" else "SUCCEEDED")
            if not has_started and excuses and is_lost and not is_late:
                excuses -= 1
            elif not has_started:
                yield f"{name} never started, and its job is {job.status}"
            elif starts > 1 and not is_late:
                yield f"the ordinary task {name} ran {starts} times"
            elif starts > 1 and has_ended:
                yield f"{name} ran again after it had ended"
            elif not is_recorded and (has_ended or is_late or not (is_killed or is_cold) or job.status != "DEAD"):
                yield f"the outcome of {name} was not recorded, and its job is {job.status}"


def run(seed, folder, release=None):
    """Play one seed, and raise `AssertionError` if a rule is broken."""
    plan = Plan.draw(rng := random.Random(seed))
    settings = {"worker_prefetch_multiplier": plan.prefetch, "worker_max_tasks_per_child": plan.tasks_per_process}
    node = NodeProcess(folder / "node")
    try:
        shop = Shop(broker_url(node.start()), folder, release=release, worker_proc_alive_timeout=WAIT_S, **settings)
        with Client(node.url) as client, running_proxy(node.url) as proxy, shop:
            Trial(plan, rng, shop, client, proxy).play()
    except AssertionError as error:
        error.add_note(f"{plan}\nReplay it with: python -m tests.sim.celery_shutdowns --seed {seed}")
        raise
    finally:
        node.kill()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add_seed_options(parser)
    parser.add_argument("--release", help="the commit whose workers to run")
    options = parser.parse_args()
    passed, failed = 0, []
    for seed in seeds_of(options):
        began_s = time.monotonic()
        try:
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, redirect_stdout(log := io.StringIO()):
                run(seed, Path(folder), options.release)
        except AssertionError as error:
            failed.append(seed)
            print(log.getvalue(), file=sys.stderr)
            print(f"seed {seed} failed: {error}", *error.__notes__, sep="\n", flush=True)
        else:
            passed += 1
            print(f"seed {seed} passed in {time.monotonic() - began_s:.0f} s", flush=True)
    print(f"{passed} seeds passed, and {len(failed)} failed", *failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
