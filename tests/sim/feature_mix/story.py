"""Plays one seeded script against a virtual cluster, and tracks what a client can know about each job.

Virtual time is divided into steps. A step begins with a listing of all jobs, followed by one action. Delays end halfway through a step, and
actions choose jobs by name instead of by id. A seed therefore gives the same transcript whatever the cluster's size or build.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from tests.harness.checks import check_rows, check_schedules
from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.history import FINAL_NAMES, instant_ms
from wheelsched.core.errors import WheelschedError
from wheelsched.model.formats import NEWEST_FORMAT

STEP_MS: Final = 250
# The script starts at this virtual time, when every cluster has elected its leaders and switched formats.
_START_S: Final = 6
_DRAIN_STEPS_MAX: Final = 200


def delay_s(steps: int) -> float:
    """Return a delay that ends halfway through a step, so that no action races with it."""
    return (steps + 0.5) * STEP_MS / 1_000


def action(weight: float) -> Callable[[Any], Any]:
    """Mark a method of a `Feature` as an action, which the script picks with this relative probability."""

    def mark(method: Any) -> Any:
        method.weight = weight
        return method

    return mark


@dataclass
class Job:
    """A job as the latest listing showed it (`shown`), and the steps in which the script last asked for it and cancelled it."""

    name: str
    shown: dict[str, Any]
    requested_in: int = 0
    cancelled_in: int = -1
    is_discarded: bool = False
    is_gone: bool = False
    is_flow: bool = False
    new_waits_ms: list[int] = field(default_factory=list)  # when it first reached each of its waits

    def __getitem__(self, name: str) -> Any:
        return self.shown.get(name)

    def ms(self, name: str) -> int:
        return instant_ms(self.shown[name])

    @property
    def path(self) -> str:
        return f"/v1/jobs/{self['job_id']}"

    @property
    def is_finished(self) -> bool:
        return self["status"] in FINAL_NAMES


@dataclass
class Outcome:
    """The result of a story. `broken` has the first violation of each promise, and `checked` counts how often each was tested.

    `options` has each set of options with which a job was created.
    """

    transcript: list[str] = field(default_factory=list)
    broken: dict[str, str] = field(default_factory=dict)
    checked: Counter[str] = field(default_factory=Counter)
    options: set[frozenset[str]] = field(default_factory=set)


class Feature:
    """A feature's part in the story: methods marked `@action`, and hooks that check its promises with `story.expect`."""

    def __init__(self, story: Story) -> None:
        self.story, self.rng = story, story.rng

    async def set_up(self) -> None:
        """Create the queues and schedules that the feature needs."""

    def vary(self, body: dict[str, Any]) -> None:
        """Perhaps add the feature's options to a job that any feature is about to create. Keep the options that it already has."""

    def on_create(self, body: dict[str, Any], job: Job, response: dict[str, Any]) -> None:
        """Check the response to a create. The other jobs show their states before it."""

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        """Check a job that a worker has just received. `job` shows its state before the claim."""

    def on_change(self, job: Job) -> None:
        """Check a job that is new or has changed since the previous step."""

    async def on_step(self) -> None:
        """Check the listing with which a step begins."""

    async def drain(self) -> None:
        """Help all jobs to finish. This is called in every step after the script has ended."""

    async def finale(self) -> None:
        """Check what the script may not reach, or what would disturb it. This is called once, after all jobs have finished."""


class Story:
    """The requests, the known jobs and the verdicts of one run. Features share it."""

    def __init__(self, cluster: TestCluster, seed: int, kinds: Sequence[type[Feature]], stack: AsyncExitStack) -> None:
        self.cluster, self.stack = cluster, stack
        self.rng = random.Random(seed)
        self.outcome = Outcome()
        self.succeeded_late: set[str] = set()
        self.jobs: dict[str, Job] = {}  # by id
        self.worked_queues: list[str] = []  # the queues that the shared worker claims from
        self.step = 0
        self.is_draining = False
        self.ordered_queues: set[str] = set()
        self.start_ms = 0
        self._node_rng = random.Random(seed)  # separate, because the number of nodes must not affect the script
        self._names: Counter[str] = Counter()
        self._recorded: dict[str, tuple[Any, ...]] = {}
        self.features = [kind(self) for kind in kinds]

    # For features.

    @property
    def step_start_ms(self) -> int:
        """When the current step began, which unlike `now_ms` is the same on every cluster."""
        return self.start_ms + (self.step - 1) * STEP_MS

    @property
    def now_ms(self) -> int:
        return self.cluster.true_ms()

    def has_format(self, version: int) -> bool:
        """Return whether the cluster offers the features of a data format."""
        return (self.cluster.settings.cluster.format_max or NEWEST_FORMAT) >= version

    def expect(self, promise: str, holds: object, detail: str) -> None:
        """Check a promise. The story continues after a violation, so that one run reports all broken promises."""
        self.outcome.checked[promise] += 1
        if not holds:
            self.outcome.broken.setdefault(promise, f"step {self.step}: {detail}")

    def note(self, line: str) -> None:
        self.outcome.transcript.append(f"{self.step}: {line}")

    async def call(self, method: str, path: str, body: Any = None, *, may_fail: Sequence[int] = (), **headers: str) -> Any:
        """Send a request to any node and return its JSON. An error with a status in `may_fail` is returned as `{"error": status}`."""
        try:
            return await self.cluster.call(self._node_rng.choice(list(self.cluster.nodes)), method, path, body, **headers)
        except WheelschedError as error:
            if error.status not in may_fail:
                raise
            return {"error": error.status}

    async def act_on(self, job: Job, method: str, verb: str, body: Any = None, **headers: str) -> bool:
        """Send a request about one job, note its result, and return whether it was accepted."""
        response = await self.call(method, job.path + verb, body, may_fail=(409, 412), **headers)
        self.note(f"{method}{verb} {job.name}: {response.get('error', 'accepted')}")
        return "error" not in response

    def new_body(self, queue: str, **fields: Any) -> dict[str, Any]:
        """Return the body of a create, with the options that other features add. The payload names the job."""
        body = {"queue": queue, "payload": self._unique("job")} | fields
        for feature in self.features:
            feature.vary(body)
        if queue in self.ordered_queues and "job_key" in body:
            body.pop("requested_at", None)  # `fire_at` would not show when the deadline began; `tests/sim/call_order` sends such jobs
        return body

    async def create(self, body: dict[str, Any], **headers: str) -> Job | None:
        """Create a job, and return the job that stands for the request, or None if a limit rejected it."""
        response = await self.call("POST", "/v1/jobs", body, may_fail=(409, 429), **headers)
        named = body | {name: self._without_ids_or_times(body[name]) for name in ("parent", "run_at", "requested_at") if name in body}
        self.note(f"create {named}: {response.get('error') or response.get('conflict', 'created')}")
        self.expect("a waiting parent accepts children", response.get("error") != 409, f"{named}")
        if "error" in response:
            return None
        job = self.see(response)
        job.is_flow = "tasks" in response
        job.requested_in = self.step
        self.outcome.options.add(frozenset(body))
        for feature in self.features:
            feature.on_create(body, job, response)
        for job_id in response.get("replaced", ()):
            self.jobs[job_id].cancelled_in = self.step
        return job

    def _without_ids_or_times(self, value: str) -> str | int:
        return self.jobs[value].name if value in self.jobs else instant_ms(value) - self.start_ms

    def children_of(self, parent: Job) -> list[Job]:
        """Return all children that a job has had, including those that were deleted."""
        return [job for job in self.jobs.values() if job["parent"] == parent["job_id"]]

    def see(self, shown: dict[str, Any]) -> Job:
        """Return the job that a response shows, and start to track it if it is new."""
        if shown["job_id"] not in self.jobs:
            name = shown["payload"] + (f"@{instant_ms(shown['scheduled_for']) - self.start_ms}" if "scheduled_for" in shown else "")
            name += f"/{shown['flow_task']}" if "flow_task" in shown else ""
            self.jobs[shown["job_id"]] = Job(name if name.isidentifier() else self._unique(name), shown)
        return self.jobs[shown["job_id"]]

    def select(self, wanted: Callable[[Job], object]) -> list[Job]:
        """Return the existing jobs that satisfy `wanted`, sorted by name."""
        jobs = [job for job in self.jobs.values() if not job.is_discarded and not job.is_gone and wanted(job)]
        return sorted(jobs, key=lambda job: job.name)

    def pick(self, wanted: Callable[[Job], object]) -> Job | None:
        jobs = self.select(wanted)
        return self.rng.choice(jobs) if jobs else None

    # Playing.

    async def play(self, step_count: int, switch_in_step: int = 0) -> None:
        self.start_ms = self.now_ms + round((_START_S - self.cluster.loop.time()) * 1_000)
        for feature in self.features:
            await feature.set_up()
        actions = [
            getattr(feature, name) for feature in self.features for name, value in vars(type(feature)).items() if hasattr(value, "weight")
        ]
        while self.step < step_count:
            await self.next_step()
            if self.step == switch_in_step:
                await self._switch_format()
            else:
                await self.rng.choices(actions, [each.weight for each in actions])[0]()
        self.is_draining = True
        for _ in range(_DRAIN_STEPS_MAX):
            await self.next_step()
            if not (left := self.select(lambda job: not job.is_finished)):
                break
            for feature in self.features:
                await feature.drain()
        self.expect("every job finishes", not left, f"{[(job.name, job['status']) for job in left]}")
        for feature in self.features:
            await feature.finale()
        for node in self.cluster.up():
            check_rows(node.store, GROUP_COUNT)
            check_schedules(node.store, GROUP_COUNT)
            assert await node.face_now.dispatcher.audit.sweep() == 0, "a leader's memory differs from its rows"

    async def next_step(self) -> None:
        """Wait for the next step, list all jobs, and let the features check what has changed."""
        wait_ms = self.start_ms + self.step * STEP_MS - self.now_ms
        assert wait_ms >= 0, f"step {self.step} took too long: {self.outcome.transcript[-1:]}"
        await asyncio.sleep(wait_ms / 1_000)
        self.step += 1
        page = await self.call("GET", "/v1/jobs?limit=1000")
        assert page["next_cursor"] is None, "the story has too many jobs for one page"
        listed = {shown["job_id"]: shown for shown in page["jobs"]}
        for job_id, shown in listed.items():
            self.see(shown).shown, self.jobs[job_id].is_gone = shown, False
        for job in self.select(lambda job: job["job_id"] not in listed):
            # The end of a job's retention is not noted, because each leader purges at its own times.
            job.is_gone = True
            may_go = job["status"] in FINAL_NAMES - {"DEAD"} or (job["status"] == "SCHEDULED" and job["schedule"])
            may_go = may_go or (job["flow_run"] and self.jobs[job["flow_run"]].is_discarded)  # a flow takes its dead tasks along
            self.expect("a job is never lost", may_go, f"{job.name} was {job['status']}, and is gone")
        for job in self.select(lambda job: True):
            state = (job["status"], job["attempt"], job["version"], round((job.ms("fire_at") - self.start_ms) * 2 / STEP_MS) / 2)
            if self._recorded.get(job.name) != state:
                self._recorded[job.name] = state
                self.note(f"  {job.name} is {state[0]}, attempt {state[1]}, version {state[2]}, due in step {state[3] + 1:g}")
                for feature in self.features:
                    feature.on_change(job)
        for feature in self.features:
            await feature.on_step()

    async def _switch_format(self) -> None:
        """Remove the cap on the format without restarting the nodes, which would take longer than a step."""
        cluster = self.cluster
        cluster.settings = replace(cluster.settings, cluster=replace(cluster.settings.cluster, format_max=0))
        for node in cluster.up():
            node.face_now.upgrade._offered = NEWEST_FORMAT
            node.face_now.upgrade.wake()
        await cluster.wait_for_format()
        self.note("switch to the newest format")

    def _unique(self, name: str) -> str:
        self._names[name] += 1
        return f"{name}_{self._names[name]}"


async def play(
    seed: int, kinds: Sequence[type[Feature]], *, node_count: int, step_count: int, format_max: int = 0, switch_in_step: int = 0
) -> Outcome:
    """Play the script of a seed on a new cluster. This needs a `VirtualLoop`.

    `format_max` holds the cluster at an older format's rules, until `switch_in_step` if that is given.
    """
    settings = {
        "cluster": {"group_count": GROUP_COUNT} | ({"format_max": format_max} if format_max else {}),
        "scheduler": {"purge_interval_s": 1, "canary_interval_s": 0},
    }
    async with open_test_cluster(node_count, seed=seed, **settings) as cluster, AsyncExitStack() as stack:
        await cluster.wait_for_format(format_max or NEWEST_FORMAT)
        story = Story(cluster, seed, kinds, stack)
        await story.play(step_count, switch_in_step)
    return story.outcome
