"""What happens to the application.

To add an action, write a function that takes the `Scene`, and decorate it with `@action(LANE)`. The first line of its docstring is its name
in the table. Each lane runs its actions one at a time, in an order that the seed chooses, while the other lanes run theirs. So an action
may stop only what its lane owns, and must put it back. It returns False if it found nothing to strike, which is not a failure.
"""

from __future__ import annotations

import random
import signal
import sqlite3
import threading
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from examples.billing import settings
from examples.billing.payments import callback
from tests.drill import faults, receivers
from tests.drill.deployment import LEASE_S, RETRY, STUCK_S, TENANTS, Deployment
from tests.drill.operators import Operator
from tests.drill.processes import Process
from tests.drill.record import Event
from tests.harness.releases import ROOT
from wheelsched.client import NewJob, RetryPolicy
from wheelsched.core.errors import JobFinished, NotFound, WheelschedError
from wheelsched.model.formats import NEWEST_FORMAT

# How long an action waits for something to strike.
PATIENCE_S: Final = 40
# Each node has its own circuit breakers, which open after this many failures.
BREAKER_FAILURES: Final = 10

STEPS: Final = ("charge", "render", "mail")
STEP_POINTS: Final = [f"invoices.{step}.{where}" for step in STEPS for where in ("before", "unsaved", "after")]
# Where a handler can wait without blocking an event loop.
PYTHON_WAITING_POINTS: Final = [*STEP_POINTS, "months.fan-out", "summaries.end", "orders.end", "releases.start", "reserve.end"]
TYPESCRIPT_POINTS: Final = [f"ts-{point}" for point in (*STEP_POINTS, "months.fan-out", "months.end", "summaries.end")]
RAISING_POINTS: Final = [*PYTHON_WAITING_POINTS, *TYPESCRIPT_POINTS, "months.end", "invoices.end", "transfer.start", "notify.end"]

_POINT_LOCKS: Final[dict[str, threading.Lock]] = defaultdict(threading.Lock)


@dataclass
class Scene:
    """What an action works with. Each action gets its own `rng`."""

    deployment: Deployment
    operator: Operator
    rng: random.Random

    def strike(self, point: str, fault: str) -> Event | None:
        """Wait until a handler suffers `fault` at `point`, and return that event."""
        record = self.deployment.record
        with _POINT_LOCKS[point]:
            since = record.count()
            faults.arm(record, point, fault)
            try:
                queue = point.removeprefix("ts-").partition(".")[0]
                if queue in ("months", "invoices", "summaries"):
                    self.operator.start_month("globex" if point.startswith("ts-") else "acme")
                elif queue == "reminders":
                    self.operator.remind()
                return self.see(since, kind="fault", point=point)
            finally:
                faults.disarm(record, point)

    def see(self, since: int, **fields: object) -> Event | None:
        """Wait for an event with these fields."""
        return self.deployment.watch(lambda: self.deployment.record.find(since, **fields), PATIENCE_S)

    def pause(self, shortest_s: float, longest_s: float) -> None:
        self.deployment.pause(self.rng.uniform(shortest_s, longest_s))


Action = Callable[[Scene], bool | None]
LANES: Final[dict[str, list[Action]]] = defaultdict(list)


def action(lane: str) -> Callable[[Action], Action]:
    def register(function: Action) -> Action:
        LANES[lane].append(function)
        return function

    return register


def name_of(function: Action) -> str:
    return (function.__doc__ or function.__name__).splitlines()[0].rstrip(".")


def all_struck(strikes: Iterable[object]) -> bool:
    """Try every strike, even after one has missed, and return whether none did."""
    return all(list(strikes))


# Developers, and the machines of the workers.


def deploy(scene: Scene, worker: Process, version: str = "current") -> None:
    with worker.lock:
        worker.stop()
        worker.environment["DRILL_VERSION"] = version
        scene.deployment.start(worker)


def catch_worker(scene: Scene, *points: str) -> Process | None:
    """Make a handler hang at one of these points, and return its worker."""
    fault = scene.strike(scene.rng.choice(points), faults.HANG)
    return fault and next((worker for worker in scene.deployment.workers if worker.pid == fault.pid), None)


def deploy_during(scene: Scene, *points: str) -> bool:
    if worker := catch_worker(scene, *points):
        deploy(scene, worker)
    return worker is not None


def kill_during(scene: Scene, *points: str) -> bool:
    if worker := catch_worker(scene, *points):
        with worker.lock:
            worker.kill()
            scene.deployment.start(worker)
    return worker is not None


@action("workers")
def deploy_in_mid_handler(scene: Scene) -> bool:
    """Deploy with SIGTERM in mid-handler."""
    return all_struck(deploy_during(scene, *points) for points in (PYTHON_WAITING_POINTS, TYPESCRIPT_POINTS, ["celery.start"]))


@action("workers")
def deploy_in_mid_fan_out(scene: Scene) -> bool:
    """Deploy with SIGTERM inside a fan-out."""
    return deploy_during(scene, scene.rng.choice(["months.fan-out", "ts-months.fan-out"]))


@action("workers")
def deploy_after_a_rejected_step(scene: Scene) -> bool:
    """Deploy while a handler cleans up after a step that could not be saved."""
    point, record = f"invoices.{scene.rng.choice(STEPS)}", scene.deployment.record
    with _POINT_LOCKS[f"{point}.result"]:
        faults.arm(record, f"{point}.result", faults.NOT_JSON)
        try:
            return deploy_during(scene, f"{point}.rejected")
        finally:
            faults.disarm(record, f"{point}.result")


@action("workers")
def run_two_versions(scene: Scene) -> bool:
    """Run two versions side by side.

    The new version has added a parameter. The other worker stays on it, so that some worker can always run the new calls.
    """
    record, worker = scene.deployment.record, scene.rng.choice(scene.deployment.python_workers)
    deploy(scene, worker, "old")
    since, job_ids = record.count(), set()

    def is_refused() -> bool:
        job_ids.add(scene.operator.remind(locale="de").job_id)
        return any(event.job in job_ids and event.kind == "ended" and event.outcome != "returned" for event in record.events(since))

    has_struck = scene.deployment.watch(is_refused, PATIENCE_S, pause_s=0.2)
    deploy(scene, worker)
    return bool(has_struck)


@action("workers")
def ship_a_bug(scene: Scene) -> bool:
    """Ship a bug, fix it and redrive."""
    deployment = scene.deployment
    for worker in deployment.python_workers:
        deploy(scene, worker, "buggy")
    since = deployment.record.count()
    scene.operator.start_month("acme")
    has_struck = scene.see(since, kind="started", queue="invoices", attempt=settings.RETRY.max_attempts)
    for worker in deployment.python_workers:
        deploy(scene, worker)
    scene.operator.redrive()
    return has_struck is not None


@action("workers")
def kill_workers(scene: Scene) -> bool:
    """Kill a worker in mid-handler."""
    return all_struck(kill_during(scene, *points) for points in (PYTHON_WAITING_POINTS, TYPESCRIPT_POINTS, ["celery.start"]))


@action("workers")
def interrupt_acknowledged_work(scene: Scene) -> bool:
    """Kill or deploy a worker during acknowledged work."""
    return scene.rng.choice([kill_during, deploy_during])(scene, "transfer.acknowledged", "transfer.end")


@action("workers")
def freeze_a_worker(scene: Scene) -> bool:
    """Freeze a worker for longer than its lease."""
    worker = catch_worker(scene, *scene.rng.choice([PYTHON_WAITING_POINTS, TYPESCRIPT_POINTS, ["transfer.acknowledged"], ["celery.start"]]))
    if worker is None:
        return False
    with worker.lock:
        # SQLite has one writer at a time, so a worker that froze inside a transaction would stop all the others.
        with closing(sqlite3.connect(settings.DATABASE, timeout=STUCK_S)) as db:
            db.execute("BEGIN IMMEDIATE")
            worker.signal_group(signal.SIGSTOP)
        try:
            scene.pause(LEASE_S + 2, LEASE_S + 6)
        finally:
            worker.signal_group(signal.SIGCONT)
    return True


# Handlers, and the network between the application and the nodes.


@action("handlers")
def raise_once(scene: Scene) -> bool:
    """Raise once, at any point."""
    return all_struck(scene.strike(point, faults.RAISE) for point in (*scene.rng.sample(RAISING_POINTS, 4), "celery.start"))


@action("handlers")
def raise_in_fan_out(scene: Scene) -> bool:
    """Raise once inside a fan-out."""
    return all_struck(scene.strike(point, faults.RAISE) for point in ("months.fan-out", "ts-months.fan-out"))


@action("handlers")
def time_out(scene: Scene) -> bool:
    """Time out."""
    return all_struck(
        scene.strike(scene.rng.choice(points), faults.HANG) for points in (PYTHON_WAITING_POINTS, TYPESCRIPT_POINTS, ["transfer.end"])
    )


def return_unstorable(scene: Scene, fault: str) -> bool:
    step = scene.rng.choice(STEPS)
    return all_struck(scene.strike(point, fault) for point in (f"invoices.{step}.result", f"ts-invoices.{step}.result", "reminders.result"))


@action("handlers")
def return_too_much(scene: Scene) -> bool:
    """Return something too large."""
    return return_unstorable(scene, faults.TOO_LARGE)


@action("handlers")
def return_an_object(scene: Scene) -> bool:
    """Return something that is not JSON."""
    return return_unstorable(scene, faults.NOT_JSON)


def deliver_first_checkpoint_again(scene: Scene, point: str) -> bool:
    """Hold a handler at `point`, deliver its first checkpoint again, and make it fail. A retry may have saved too few steps for that."""
    balancer = scene.deployment.load_balancer
    for _ in range(10):
        if (fault := scene.strike(point, faults.WAIT_AND_RAISE)) is None:
            break
        saves = [request for request in list(balancer.writes) if request.kind == "checkpoint" and request.run == (fault.job, fault.token)]
        is_delivered = len(saves) > 1 and balancer.deliver(saves[0])
        faults.let_go(scene.deployment.record, fault.job)
        if is_delivered:
            return True
    return False


@action("handlers")
def deliver_a_checkpoint_late(scene: Scene) -> bool:
    """Deliver an old checkpoint after newer ones."""
    return all_struck(deliver_first_checkpoint_again(scene, point) for point in ("invoices.mail.after", "ts-invoices.mail.after"))


@action("handlers")
def lose_responses(scene: Scene) -> bool:
    """Lose a response."""
    lost = [scene.deployment.load_balancer.lose_response(kind) for kind in ("claim", "complete", "checkpoint", "acknowledge", "other")]
    return bool(scene.deployment.watch(lambda: all(fault.call for fault in lost), PATIENCE_S))


@action("handlers")
def deliver_late(scene: Scene) -> bool:
    """Deliver a request late."""
    balancer = scene.deployment.load_balancer
    held = [balancer.hold_request(kind) for kind in ("heartbeat", "complete", "checkpoint", "acknowledge", "other")]
    scene.pause(2, 5)
    return sum(balancer.deliver(request) for fault in held if (request := balancer.take_held(fault))) > 0


@action("handlers")
def deliver_twice(scene: Scene) -> bool:
    """Deliver a request twice."""
    balancer = scene.deployment.load_balancer
    recent = [request for request in list(balancer.writes)[-200:] if request.kind != "claim"]
    return sum(balancer.deliver(request) for request in scene.rng.sample(recent, min(20, len(recent)))) > 0


# The machines of the nodes. One node fails at a time.


@action("nodes")
def kill_a_node(scene: Scene) -> None:
    """Kill a node."""
    node = scene.deployment.cluster.nodes[scene.rng.choice(scene.deployment.restartable_nodes)]
    node.kill()
    scene.pause(0, 8)
    node.spawn()
    recover(scene)


@action("nodes")
def freeze_a_node(scene: Scene) -> None:
    """Freeze a node."""
    node = scene.rng.choice(list(scene.deployment.cluster.nodes.values()))
    node.signal(signal.SIGSTOP)
    try:
        scene.pause(2, 12)
    finally:
        node.signal(signal.SIGCONT)
    recover(scene)


@action("nodes")
def restart_a_node(scene: Scene) -> None:
    """Restart a node."""
    scene.deployment.restart_node(scene.rng.choice(scene.deployment.restartable_nodes))
    recover(scene)


def recover(scene: Scene) -> None:
    """Leave the cluster whole for a while, so that the other lanes also meet a healthy one."""
    scene.deployment.wait_for_nodes()
    scene.pause(6, 12)
    scene.deployment.wait_for_nodes()


# Receivers.


@contextmanager
def misbehaving(receiver: receivers.Receiver, fault_for: Callable[[str], str | None]) -> Iterator[None]:
    healthy, receiver.fault_for = receiver.fault_for, fault_for
    try:
        yield
    finally:
        receiver.fault_for = healthy


def misbehave_for_a_while(scene: Scene, fault_for: Callable[[str], str | None], longest_s: float) -> bool:
    """Make the customers' server misbehave for at least one request, and then leave it alone for a while."""
    since = scene.deployment.record.count()
    with misbehaving(scene.deployment.receiver, fault_for):
        has_struck = scene.see(since, kind="fault", point="receiver")
        scene.pause(0, longest_s)
    scene.pause(2, 4)
    return has_struck is not None


@action("receivers")
def fail_some_callbacks(scene: Scene) -> bool:
    """Return 500 for some callbacks."""
    return misbehave_for_a_while(scene, lambda reference: None if zlib.crc32(reference.encode()) % 3 else receivers.ERROR, 15)


@action("receivers")
def fail_all_callbacks(scene: Scene) -> bool:
    """Return 500 for all callbacks."""
    return misbehave_for_a_while(scene, lambda _: receivers.ERROR, 8)


def send_notices(scene: Scene, receiver: receivers.Receiver, count: int, **options: float) -> bool:
    """Enqueue callbacks that have one attempt, and wait until the receiver has got them, or enough to open a breaker."""
    record = scene.deployment.record
    since, references = record.count(), {scene.operator.new_reference("notice") for _ in range(count)}
    for reference in references:
        new = callback(0, f"{receiver.url}/0", reference, 0).replace(retry=RetryPolicy(max_attempts=1), job_key=None, **options)
        scene.operator.enqueue(new, reference, "webhooks")
        scene.deployment.pause(0.1)  # so that the failures of earlier ones count before later ones are sent

    def have_arrived() -> bool:
        arrived = references & {event.reference for event in record.events(since) if event.kind == "started"}
        return len(arrived) >= min(count, BREAKER_FAILURES)

    return bool(scene.deployment.watch(have_arrived, PATIENCE_S))


@action("notices")
def fail_notices(scene: Scene) -> bool:
    """Return 500 for callbacks that have one attempt."""
    with misbehaving(scene.deployment.strict_receiver, lambda _: receivers.ERROR):
        has_struck = send_notices(scene, scene.deployment.strict_receiver, 3 * BREAKER_FAILURES + 6)
        scene.pause(4, 6)
    return has_struck


@action("notices")
def time_out_notices(scene: Scene) -> bool:
    """Time out callbacks that have one attempt."""
    with misbehaving(scene.deployment.strict_receiver, lambda _: receivers.SLOW):
        has_struck = send_notices(scene, scene.deployment.strict_receiver, BREAKER_FAILURES + 5, timeout_s=3)
        scene.pause(4, 6)
    return has_struck


@action("notices")
def crash_during_notices(scene: Scene) -> bool:
    """Crash in mid-request for callbacks that have one attempt."""
    receiver, since = scene.deployment.strict_receiver, scene.deployment.record.count()
    send_notices(scene, receiver, 4)  # these leave connections to be reused
    with misbehaving(receiver, lambda _: receivers.CRASH):
        send_notices(scene, receiver, 4)
        scene.pause(4, 6)
    return scene.deployment.record.find(since, kind="fault", fault=receivers.CRASH) is not None


@action("nodes")
def restart_a_node_in_mid_callback(scene: Scene) -> bool:
    """Restart a node during slow callbacks that have one attempt."""
    with misbehaving(scene.deployment.slow_receiver, lambda _: receivers.SLOW):
        has_struck = send_notices(scene, scene.deployment.slow_receiver, 8)
    restart_a_node(scene)
    return has_struck


@action("receivers")
def ask_callbacks_to_wait(scene: Scene) -> bool:
    """Return 429."""
    return misbehave_for_a_while(scene, lambda _: receivers.BUSY, 4)


@action("receivers")
def respond_slowly(scene: Scene) -> bool:
    """Take 20 s to respond."""
    return misbehave_for_a_while(scene, lambda _: receivers.SLOW, 1)


@action("receivers")
def crash_in_mid_request(scene: Scene) -> bool:
    """Crash a receiver in mid-request."""
    return misbehave_for_a_while(scene, lambda _: receivers.CRASH, 1)


@action("receivers")
def restart_a_receiver(scene: Scene) -> None:
    """Restart a receiver."""
    scene.deployment.receiver.stop()
    scene.pause(1, 3)
    scene.deployment.receiver.start()
    scene.pause(2, 4)


# Operators.


@contextmanager
def paused(scene: Scene, tenant: str, queue: str) -> Iterator[None]:
    client = scene.deployment.clients[tenant]
    scene.deployment.insist(lambda: client.queues.pause(queue))
    yield
    scene.deployment.insist(lambda: client.queues.resume(queue))


@action("operators")
def pause_a_queue(scene: Scene) -> None:
    """Pause a queue."""
    queues = [("acme", queue) for queue in ("invoices", "releases", "transfer", "webhooks")] + [
        ("globex", "invoices"),
        ("globex", "celery"),
    ]
    with paused(scene, *scene.rng.choice(queues)):
        scene.pause(2, 6)
    scene.pause(4, 8)


@action("operators")
def cancel_reminders(scene: Scene) -> None:
    """Cancel jobs as they come due."""
    deployment = scene.deployment
    for job in [scene.operator.remind(delay_s=scene.rng.uniform(0, 2)) for _ in range(8)]:
        deployment.record.add("waived", reference=job.payload["args"][0])
        with suppress(JobFinished):
            cancelled = deployment.insist(lambda job=job: deployment.acme.jobs.cancel(job.job_id))
            deployment.record.add("cancelled", job=job.job_id, attempt=cancelled.attempt)
    scene.pause(4, 8)


@action("operators")
def cancel_a_month(scene: Scene) -> bool:
    """Cancel a month's summary with its invoices."""
    deployment, record, client = scene.deployment, scene.deployment.record, scene.deployment.acme
    with paused(scene, "acme", "invoices"):
        since, run = record.count(), scene.operator.start_month("acme")
        # Cancelling the summary earlier would rightly fail the run, which could no longer add its invoices.
        if not scene.see(since, kind="reported", job=run.job_id, outcome="succeeded"):
            return False
        month = f"{run.data_interval.from_at:%Y-%m}"
        waiting = scene.operator.jobs(client, queue="summaries", status="SCHEDULED")
        summaries = [
            job for job in waiting if deployment.insist(lambda job=job: client.jobs.get(job.job_id)).payload["args"] == [f"{month}-01"]
        ]
        for summary in summaries:
            for event in record.events(since):
                if event.kind == "expected" and event.job == run.job_id:
                    record.add("waived", reference=event.reference)
            with suppress(JobFinished):
                deployment.insist(lambda summary=summary: client.jobs.cancel(summary.job_id))
                for job in (summary, *scene.operator.jobs(client, parent=summary.job_id)):
                    record.add("cancelled", job=job.job_id, attempt=deployment.insist(lambda job=job: client.jobs.get(job.job_id)).attempt)
    scene.pause(4, 8)
    return bool(summaries)


@action("operators")
def lower_a_quota(scene: Scene) -> None:
    """Lower a quota."""
    deployment, tenant = scene.deployment, scene.rng.choice(TENANTS)
    quota = scene.rng.choice([{"max_pending": 5}, {"creates_per_s": 2}, {"max_concurrency": 1}, {"max_stored_bytes": 1}])
    deployment.insist(lambda: deployment.admin.tenants.put(tenant, **quota))
    scene.pause(3, 6)
    deployment.insist(lambda: deployment.admin.tenants.put(tenant))
    scene.pause(4, 8)


@action("operators")
def rotate_tokens(scene: Scene) -> None:
    """Rotate a token."""
    deployment = scene.deployment
    for tenant, client in deployment.clients.items():
        old_id = deployment.token_ids[tenant]
        fresh = deployment.insist(lambda client=client, old_id=old_id: client.tokens.rotate(old_id))
        draft = deployment.folder / "token-draft"
        draft.write_text(fresh.token)
        draft.rename(deployment.token_file(tenant))
        deployment.token_ids[tenant] = fresh.token_id
        with suppress(NotFound):  # a request that is repeated after a lost response finds the token gone
            deployment.insist(lambda client=client, old_id=old_id: client.tokens.revoke(old_id))
    scene.pause(4, 8)


@action("nodes")
def pause_through_a_frozen_node(scene: Scene) -> None:
    """Pause a queue through a frozen node, and resume it elsewhere."""
    deployment, reference = scene.deployment, scene.operator.new_reference("statement")
    node = scene.rng.choice(list(deployment.cluster.nodes.values()))
    node.signal(signal.SIGSTOP)
    try:
        with deployment.client(node.url, tenant="acme", timeout_s=2) as client, suppress(WheelschedError):
            client.queues.pause(reference)
        with paused(scene, "acme", reference):
            scene.pause(0, 1)
    finally:
        node.signal(signal.SIGCONT)
    recover(scene)
    new = callback(0, f"{deployment.receiver.url}/0", reference, 0).replace(queue=reference, job_key=None, retry=RETRY)
    scene.operator.enqueue(new, reference, "webhooks")


@action("neighbours")
def keep_the_nodes_busy(scene: Scene) -> None:
    """Keep the nodes on their beat with a third tenant, and delete it."""
    deployment, tenant, per_s, seconds = scene.deployment, scene.operator.new_reference("busy"), 200, 40
    deployment.insist(lambda: deployment.admin.tenants.put(tenant))
    with deployment.client(tenant=tenant) as client:
        for second in range(seconds):
            # The caller's own keys spread the jobs over all groups.
            jobs = [NewJob("unserved", delay_s=1 + number / per_s, idempotency_key=f"{second}-{number}") for number in range(per_s)]
            with suppress(WheelschedError):
                client.jobs.create_many(jobs)
            deployment.pause(0.9)
    with suppress(NotFound):  # a request that is repeated after a lost response finds the tenant gone
        deployment.insist(lambda: deployment.admin.tenants.delete(tenant))
    scene.pause(5, 20)


@action("sales")
def change_prices_in_mid_fan_out(scene: Scene) -> bool:
    """Change prices between two attempts of a fan-out."""
    if (fault := scene.strike("months.fan-out", faults.WAIT_AND_RAISE)) is None:
        return False
    with closing(sqlite3.connect(settings.DATABASE, timeout=STUCK_S)) as db, db:
        db.execute("UPDATE customers SET monthly_cents = monthly_cents + 1")
    faults.let_go(scene.deployment.record, fault.job)
    scene.pause(15, 25)
    return True


def upgrade(scene: Scene) -> None:
    """Upgrade from the last release.

    This follows docs/operate/upgrading.md. It comes before the other actions, because they would find that release's own faults.
    """
    deployment = scene.deployment
    for name in scene.rng.sample(deployment.cluster.names, 3):
        deployment.restart_node(name, is_upgrade=True)
    deployment.wait("the cluster switches formats", lambda: deployment.data_format() == NEWEST_FORMAT, pause_s=0.25)
    for process in scene.rng.sample(deployment.processes, len(deployment.processes)):
        with process.lock:
            process.stop()
            deployment.use_sdks(process, ROOT)
            deployment.start(process)
