"""The routes by which a job comes to exist, or gets its options.

Each driver enqueues jobs in a cell's queue with the product's own code for that route. It passes on every option that it is given, so
that only the product can reject one.
"""

import json
import re
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import sqlalchemy

import wheelsched.api.console
from tests.support.rule_matrix.cell import URL
from wheelsched.celery.broker import Broker
from wheelsched.celery.publishing import OutgoingJob
from wheelsched.cli.importing.apply import ApplyMode, apply_plan
from wheelsched.cli.jobs.job_copy import copy as copy_command
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.cli.shared.options import CommandContext
from wheelsched.cli.shared.output import Output
from wheelsched.client import Client, NewJob
from wheelsched.client.encoding import encode_object
from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.commands.crontab_schedules import CrontabSchedules
from wheelsched.core.errors import JobFinished
from wheelsched.cron.importers import ImportPlan, ScheduleToImport
from wheelsched.outbox import Outbox, Relay

HOUR = timedelta(hours=1)
SECOND = timedelta(seconds=1)


class Route(NamedTuple):
    name: str
    enqueue: Callable
    endpoints: tuple[str, ...]
    is_call: bool
    is_callback: bool


ROUTES: dict[str, Route] = {}


def route(*endpoints, is_call=False, is_callback=False):
    """Register a driver, which uses these `endpoints` of the API."""

    def register(enqueue):
        ROUTES[enqueue.__name__] = Route(enqueue.__name__, enqueue, endpoints, is_call, is_callback)
        return enqueue

    return register


def take(job, *names):
    """Remove these options from a job, and return those that it had."""
    return {name: job.pop(name) for name in names if name in job}


# Creates.


@route("POST /v1/jobs")
async def single(cell, jobs):
    for job in jobs:
        await cell.client.jobs.create(cell.queue, **job)


@route("POST /v1/jobs:batch")
async def batch(cell, jobs):
    await cell.client.jobs.create_many([NewJob(cell.queue, **job) for job in jobs])


@route(is_call=True)
async def function(cell, jobs):
    if cell.function is None:
        cell.register()
    with cell.app.using(cell.client):
        for job in jobs:
            payload = job.pop("payload")
            await cell.function.options(**job).delay_async(payload)


@route(is_callback=True)
async def callback(cell, jobs):
    await single(cell, [{"target": {"type": "http", "url": "http://127.0.0.1:1/never-called"}, **job} for job in jobs])


@route()
async def outbox(cell, jobs):
    class VirtualOutbox(Outbox):
        def _now(self):
            return cell.site.now

    def add_and_relay():
        engine = sqlalchemy.create_engine(f"sqlite:///{cell.site.folder / cell.new_name()}", poolclass=sqlalchemy.NullPool)
        table = VirtualOutbox(engine)
        table.create_table()
        with engine.begin() as connection:
            table.add(connection, *(NewJob(cell.queue, **job) for job in jobs))
        with Client(URL) as client:
            Relay(table, client).flush()
        assert table.rejected() == []

    await cell.site.run_blocking(add_and_relay)


@route(is_call=True)
async def celery(cell, jobs):
    for job in jobs:
        headers = {"task": "handle", "id": job.pop("job_key", str(uuid.uuid4()))}
        if "delay_s" in job:
            headers["eta"] = (cell.site.now + job.pop("delay_s") * SECOND).isoformat()
        body = json.dumps([[job.pop("payload")], {}, {}])
        message = {"headers": headers, "properties": {}, "body": body, "content-type": "application/json", "content-encoding": "utf-8"}
        broker = Broker((URL,), None, None, None, None, None, 30, None, None, attempt_s=job.pop("timeout_s", 3_600))
        outgoing = OutgoingJob(broker, cell.queue, message, job.pop("priority", "default"))
        for _ in range(1 + len(take(job, "idempotency_key"))):  # The transport has its own key, with which kombu publishes again.
            await cell.site.run_blocking(outgoing.create)
        assert not job, "a Celery task has no such option"


@route()
async def console(cell, jobs):
    """Send the request of the form that enqueues a job, which always has an idempotency key."""
    assets = Path(wheelsched.api.console.__file__).with_name("assets")
    source = "".join((assets / name).read_text() for name in ("enqueue.js", "job-fields.js"))
    for job in jobs:
        key = job.pop("idempotency_key", None) or str(uuid.uuid4())
        assert all(re.search(rf"\b{name}\b", source) for name in job), "the form has no such field"
        await cell.client.request("POST", "/v1/jobs", {"queue": cell.queue, **job}, headers={"Idempotency-Key": key})


# Flows and fan-outs.


@route()
async def flow(cell, jobs):
    """Give the options and the payload to a flow, whose only task has none of its own."""
    await single(cell, [job | {"tasks": {"only": {"queue": cell.queue}}} for job in jobs])


@route()
async def flow_task(cell, jobs):
    for job in jobs:
        await cell.client.jobs.create(cell.queue + "-flows", tasks={"only": {"queue": cell.queue, **job}})


@route("POST /v1/jobs/{job_id}:close")
async def parent(cell, jobs):
    cell.complete_jobs_in(cell.queue + "-children")
    for job in jobs:
        async with cell.client.jobs.fan_out(cell.queue, **job) as children:
            await children.add(NewJob(cell.queue + "-children", idempotency_key="child"))


@route()
async def open_parent(cell, jobs):
    """Create all the parents before any is closed."""
    parents = [await cell.client.jobs.create(cell.queue, wait_for_children=True, **job) for job in jobs]
    for each in parents:
        with suppress(JobFinished):
            await cell.client.jobs.close(each.job_id)


@route()
async def child(cell, jobs):
    cell.complete_jobs_in(cell.queue + "-parents")
    key = jobs[0].get("idempotency_key")  # A child's key is scoped to its parent, so a repeat needs the same one.
    async with cell.client.jobs.fan_out(cell.queue + "-parents", when="ended", idempotency_key=key) as children:
        for job in jobs:
            await children.add(NewJob(cell.queue, **job))


@route()
async def child_with_key(cell, jobs):
    """Give each child a parent in its own queue and with its key, which is the only key that it may have. The parent stays open."""
    parents = {}
    for job in jobs:
        if (key := job.setdefault("job_key", "k")) not in parents:
            parent = {"job_key": key, "idempotency_key": job.get("idempotency_key")}
            parents[key] = await cell.client.jobs.create(cell.queue, wait_for_children=True, **parent)
        await cell.client.jobs.create(cell.queue, parent=parents[key].job_id, **job)


# Schedules.


@route("PUT /v1/schedules/{schedule}")
async def scheduled_run(cell, jobs):
    for job in jobs:
        await cell.client.schedules.put(cell.new_name(), NewJob(cell.queue, **job), every_s=HOUR, start_at=cell.site.now + SECOND)


@route("PATCH /v1/schedules/{schedule}", "POST /v1/schedules")
async def changed_schedule(cell, jobs):
    for job in jobs:
        await cell.client.schedules.create(name := cell.new_name(), cell.queue, "old", every_s=HOUR, start_at=cell.site.now + SECOND)
        await cell.client.schedules.set(name, **job)


@route("POST /v1/schedules/{schedule}/runs")
async def manual_run(cell, jobs):
    for job in jobs:
        own = take(job, "payload", "delay_s", "idempotency_key")
        name = cell.queue if "idempotency_key" in own else cell.new_name()
        await cell.client.schedules.put(name, NewJob(cell.queue, "the template's", **job))
        await cell.client.schedules.run(name, **own)


@route("POST /v1/schedules/{schedule}:backfill")
async def backfill(cell, jobs):
    """Backfill one occurrence. It takes the place of an idempotency key."""
    for job in jobs:
        name = cell.queue if take(job, "idempotency_key") else cell.new_name()
        await cell.client.schedules.put(name, NewJob(cell.queue, **job), cron="0 0 1 1 *")
        await cell.client.schedules.backfill(name, "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z")


@route("POST /v1/schedules:batch", "POST /v1/jobs/{job_id}:run")
async def crontab_line(cell, jobs):
    """Store a line, change its schedule by hand, and store the line again as a restart does. Then make its next run due.

    The payload is an option, because the command's other first words are part of the schedule's name, which is never private.
    """
    for job in jobs:
        name = cell.new_name()
        file = CrontabFile(path=cell.site.folder / name, queue=cell.queue, zone="UTC", prefix=name + ".")
        crontab = file.parse(f"0 0 1 1 * report --text={job.pop('payload')}\n")
        await CrontabSchedules(cell.client, file).store(crontab, is_first=True)
        (line,) = crontab.schedules
        await cell.client.schedules.set(line.name, **job)
        await CrontabSchedules(cell.client, file).store(crontab, is_first=True)
        (upcoming,) = (await cell.client.schedules.runs(line.name)).items
        await cell.client.jobs.run(upcoming.job_id)


@route()
async def imported(cell, jobs):
    mode = ApplyMode(shadow=False, prune=False, strict=True, overwrite=False, is_whole_source=True)
    for job in jobs:
        name, start_ms = cell.new_name(), cell.site.cluster.true_ms() + 1_000
        template = json.loads(encode_object(NewJob(cell.queue, **job).body())) | take(job, "idempotency_key")
        schedule = ScheduleToImport(
            name=name, place="line 1", source="", source_name=name, job_template=template, every_s=3_600, start_at_ms=start_ms
        )
        session = CommandContext(NodeConnection(URL), Output(True))
        outcome = await cell.site.run_blocking(apply_plan, session, ImportPlan("test", (schedule,)), mode)
        for _, problem in outcome.refused:
            raise ValueError(problem["detail"])
        assert len(outcome.applied) == 1, outcome


# Jobs that exist already.


@route("PATCH /v1/jobs/{job_id}")
async def change(cell, jobs):
    """Give a waiting job its options. It has had those from the start that only a create takes, and must keep them."""
    for job in jobs:
        first = take(job, "job_key", "start_deadline_s", "target", "idempotency_key")
        waiting = await cell.client.jobs.create(cell.queue, "old", delay_s=HOUR, **first)
        await cell.client.jobs.set(waiting.job_id, **{"delay_s": 0, **job})


async def _copy(cell, jobs, *arguments):
    for job in jobs:
        original = await cell.client.jobs.create(cell.queue, delay_s=HOUR, **job)
        with suppress(JobFinished):
            await cell.client.jobs.cancel(original.job_id)
        key = ["--key", f"copy-of-{job['idempotency_key']}"] if "idempotency_key" in job else []
        command = [original.job_id, "--url", URL, "--no-discard", *key, *arguments]
        assert not await cell.site.run_blocking(copy_command.main, command, standalone_mode=False)


@route()
async def copy(cell, jobs):
    await _copy(cell, jobs)


@route()
async def bulk_copy(cell, jobs):
    await _copy(cell, jobs, "--no-keep-time", "--yes")


async def _dead_letters(cell, jobs):
    """Create the jobs, let each fail for good, and return their ids."""
    job_ids = []
    for job in jobs:
        await cell.client.jobs.create(cell.queue, **job)
        await cell.end(attempt := await cell.claim(), "fatal_failure")
        job_ids.append(attempt.job_id)
    return job_ids


@route("POST /v1/jobs/{job_id}:redrive")
async def redrive(cell, jobs):
    for job_id in await _dead_letters(cell, jobs):
        await cell.client.jobs.redrive(job_id)


@route("POST /v1/queues/{queue}/dead-letters:redrive")
async def dead_letter_redrive(cell, jobs):
    await cell.client.dead_letters.redrive(cell.queue, await _dead_letters(cell, jobs))


@route("POST /v1/jobs:redrive")
async def bulk_redrive(cell, jobs):
    await _dead_letters(cell, jobs)
    await cell.client.jobs.change_many("redrive", queue=cell.queue, status="DEAD")


@route("POST /v1/jobs:run")
async def bulk_run(cell, jobs):
    await single(cell, [job | {"delay_s": HOUR} for job in jobs])
    await cell.client.jobs.change_many("run", queue=cell.queue)


@route("POST /v1/jobs/{job_id}:clear")
async def cleared_task(cell, jobs):
    """Let a flow's task fail, and run it again."""
    flows = []
    for job in jobs:
        flows.append(await cell.client.jobs.create(cell.queue + "-flows", tasks={"only": {"queue": cell.queue, **job}}))
        await cell.end(await cell.claim(), "fatal_failure")
    for each in flows:
        await cell.client.jobs.clear(each.job_id)


@route("POST /v1/jobs/{job_id}:signal")
async def signalled(cell, jobs):
    """Let each job start and wait for a signal, and then send those. A job that is behind a waiting one of its key does not start."""
    waiting = []
    for job in jobs:
        await cell.client.jobs.create(cell.queue, **job)
        if attempt := await cell.try_claim(5):
            await cell.client.request("POST", f"/v1/attempts/{attempt.lease}:wait", {"name": "go", "timeout_s": 3_600})
            await cell.client.request("POST", f"/v1/attempts/{attempt.lease}:release", {"delay_s": 1})
            waiting.append(attempt.job_id)
    for job_id in waiting:
        assert (await cell.client.jobs.get(job_id)).waiting_for == "go"
        await cell.client.jobs.signal(job_id, "go")
