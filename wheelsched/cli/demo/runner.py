"""The scenario of `wheelsched demo`: run jobs on real processes and a real disk, kill the node, and account for every job.

A node (`wheelsched dev`) and two workers run as subprocesses. A few hundred jobs are created over HTTP with idempotency keys. Some are due
immediately and most over the next 40 seconds; some are callbacks, some fail on purpose, and one is a flow. Midway, the node is killed and
restarted on the same data while jobs are still being created. Finally, the node's view of each job is compared with what the workers and
the callback receiver recorded. `cluster.py` has the three-node variant.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from wheelsched.cli.demo.processes import DemoNode, node_process, wait_for_workers, worker_process
from wheelsched.cli.demo.receiver import receiving
from wheelsched.cli.demo.report import DemoResults, JobOutcome, Outage, read_runs
from wheelsched.cli.demo.workload import (
    FAILING_CALLBACK,
    FLOW_TASK,
    HEALTHY_CALLBACK,
    KIND_BY_NAME,
    LEASE_S,
    QUEUE,
    RECEIVER_FAILURES,
    STEADY,
    PlannedJob,
    flow_job,
    planned_jobs,
    steady_job,
)
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import TIMEOUT_S, NodeConnection
from wheelsched.cli.shared.output import Output
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError

_WORKERS: Final = 2
KILL_AT_S: Final = 15.0
_DOWN_S: Final = 3.0
_STEADY_FROM_S: Final = 11.0
_STEADY_EVERY_S: Final = 0.2
_BATCH_JOBS: Final = 100
# On a busy machine, leaders can keep changing for many seconds before any node is killed.
_CREATE_RETRIES: Final = 10
_REPEATED: Final = 40
# Counted from the start of the run. Including startup, restart and the report, the demo always ends within 90 s.
DEADLINE_S: Final = 70.0


@dataclass
class Demo:
    """The demo scenario with one node. `ClusterDemo` overrides `_start` and `_outage`."""

    data: Path
    output: Output
    pace: float = 1.0
    acknowledged: dict[str, tuple[PlannedJob, str]] = field(default_factory=dict)
    acknowledged_at_s: dict[str, float] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)
    start_s: float = 0.0
    url: str = ""

    @property
    def console_url(self) -> str:
        return f"{self.url.partition(',')[0]}/ui/"

    @contextmanager
    def run(self) -> Iterator[DemoResults]:
        """Run the scenario and yield its results. The nodes and workers keep running until the block ends."""
        with ExitStack() as stack:
            self._url_by_kind = {
                HEALTHY_CALLBACK.name: stack.enter_context(receiving(self.data)),
                FAILING_CALLBACK.name: stack.enter_context(receiving(self.data, failure_count=RECEIVER_FAILURES)),
            }
            self._start(stack)
            self.output.say(f"console: {self.console_url}")
            self.start_s = time.time()
            self._create_planned()
            steady = threading.Thread(target=self._create_steadily, name="steady creates", daemon=True)
            steady.start()
            self._watch(until_s=self.start_s + self.pace * KILL_AT_S)
            outage = self._outage(stack)
            replayed, mistakes = self._repeat()
            steady.join(max(0.0, self.start_s + DEADLINE_S - time.time()))
            self._watch(until_s=self.start_s + DEADLINE_S, until_done=True)
            yield self._account(outage, replayed, mistakes)

    def _start(self, stack: ExitStack) -> None:
        """Start the node and the workers, and wait until they are ready for jobs."""
        self._node = stack.enter_context(node_process(self.data, port=0))
        self.url = self._node.url
        self.output.say(f"node at {self.url} (process {self._node.process.pid}), data in {self.data}")
        self._remote().client.queues.put(QUEUE, lease_s=LEASE_S)
        for number in range(_WORKERS):
            stack.enter_context(worker_process(self.url, self.data, number))
        wait_for_workers([self.url], _WORKERS, self.data)
        self.output.say(f"{_WORKERS} workers are polling for jobs; this takes about {60 * self.pace:.0f} s")

    def _remote(self, timeout_s: float = TIMEOUT_S) -> NodeConnection:
        return NodeConnection(self.url, timeout_s=timeout_s)

    def _outage(self, stack: ExitStack) -> Outage:
        """Kill the node, and start it again."""
        killed_s, restarted_s = self._kill(self._node)
        node = stack.enter_context(node_process(self.data, port=self._node.port))
        outage = Outage(killed_s, restarted_s, time.time())
        self.output.say(f"ready again after {outage.ready_s - restarted_s:.1f} s (process {node.process.pid})")
        return outage

    def _create_planned(self) -> None:
        remote = NodeConnection(self.url, retries=_CREATE_RETRIES)
        jobs = list(planned_jobs(self.start_s, self._url_by_kind, self.pace))
        for first in range(0, len(jobs), _BATCH_JOBS):
            batch = jobs[first : first + _BATCH_JOBS]
            items = [json.dumps({"idempotency_key": job.key, **job.body}).encode() for job in batch]
            for job, result in zip(batch, remote.send_batch("/v1/jobs:batch", "jobs", items), strict=True):
                if isinstance(result, WheelschedError):
                    raise result
                if result.status >= 300:
                    raise CommandFailed(f"job {job.key} was rejected: {result.problem.get('detail')}")
                self._acknowledge(job, result.job["job_id"])
        self._flow_id = remote.post("/v1/jobs", flow_job(self.pace * (KILL_AT_S - 2)), headers={"Idempotency-Key": "flow"})["job_id"]
        self.output.say(f"{len(jobs)} jobs created in batches, due over the next {40 * self.pace:.0f} s; some fail on purpose")

    def _create_steadily(self) -> None:
        """Create jobs one at a time throughout the outage.

        Without a response the outcome is unknown, so each request is retried with its idempotency key until it succeeds.
        """
        for number in range(STEADY.count):
            time.sleep(max(0.0, self.start_s + self.pace * (_STEADY_FROM_S + number * _STEADY_EVERY_S) - time.time()))
            job = steady_job(number)
            while time.time() < self.start_s + DEADLINE_S:
                try:
                    made = self._remote(5).post("/v1/jobs", job.body, headers={"Idempotency-Key": job.key})
                except (CommandFailed, Unavailable, OutcomeUnknown):
                    time.sleep(0.1)
                else:
                    self._acknowledge(job, made["job_id"])
                    break

    def _acknowledge(self, job: PlannedJob, job_id: str) -> None:
        with self.lock:
            self.acknowledged[job.key] = (job, job_id)
            self.acknowledged_at_s[job.key] = time.time()

    def _kill(self, node: DemoNode) -> tuple[float, float]:
        """Kill the node and wait out the downtime. Return the Unix times of the kill and of the end of the wait."""
        node.process.kill()
        killed_s = time.time()
        node.process.wait()
        self.output.say(f"kill -9 {node.process.pid}; restarting in {_DOWN_S:g} s")
        time.sleep(_DOWN_S)
        return killed_s, time.time()

    def _repeat(self) -> tuple[int, int]:
        """Repeat some create requests from before the kill. Return how many were sent, and how many wrongly created a new job."""
        remote = self._remote()
        with self.lock:
            again = [known for known in self.acknowledged.values() if known[0].kind is not STEADY][:_REPEATED]
        mistakes = 0
        for job, job_id in again:
            answer = remote.post("/v1/jobs", job.body, headers={"Idempotency-Key": job.key})
            mistakes += answer["job_id"] != job_id
        return len(again), mistakes

    def _watch(self, *, until_s: float, until_done: bool = False) -> None:
        """Show progress until `until_s` or, with `until_done`, until all jobs have finished."""
        total = sum(kind.count for kind in KIND_BY_NAME.values())
        with self.output.progress() as bar:
            task = bar.add_task("jobs finished", total=total) if bar else None
            while time.time() < until_s:
                finished = self._finished_count()
                if bar is not None and task is not None and finished is not None:
                    bar.update(task, completed=finished)
                if until_done and finished is not None and finished >= len(self.acknowledged) + FLOW_TASK.count:
                    return
                time.sleep(min(0.25, max(0.0, until_s - time.time())))

    def _finished_count(self) -> int | None:
        try:
            depth = self._remote(5).get(f"/v1/queues/{QUEUE}")["depth"]
        except (CommandFailed, Unavailable, OutcomeUnknown):
            return None
        return sum(sum(depth.get(status, {}).values()) for status in ("SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"))

    def _account(self, outage: Outage, replayed: int, mistakes: int) -> DemoResults:
        remote = self._remote()
        known = {job["job_id"]: job for job in remote.listed(remote.client.jobs.list, key="jobs", limit=None, queue=QUEUE)}
        runs = read_runs(self.data)
        finished = []
        flow = remote.get(f"/v1/jobs/{self._flow_id}")
        wanted = [(job.kind, job_id) for job, job_id in self.acknowledged.values()]
        for kind, job_id in wanted + [(FLOW_TASK, task["job_id"]) for task in flow["tasks"].values()]:
            found = known.pop(job_id, None)
            attempts = [] if found is None else remote.get(f"/v1/jobs/{job_id}/attempts")["attempts"]
            finished.append(JobOutcome(kind, job_id, found, attempts, runs.get(job_id, [])))
        # Any job still in `known` was never requested, for example because a create was applied twice.
        return DemoResults(finished, outage, self.start_s, replayed, mistakes, unknown_jobs=len(known), flow=flow)
