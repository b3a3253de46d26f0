"""The part of the story that stores what is new in format 9."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tests.e2e.http_calls import wait_until

if TYPE_CHECKING:
    from tests.formats.story import Caller

# No test moves its clock this far.
FAR_S: Final = 30_000_000
# Both are stored as blobs, and no other blob has their bytes.
STEP_RESULT: Final = "the result of a step, " * 1_000
OWNED_RESULT: Final = "the result of a job, " * 5_000
DETAILS: Final = "wheelsched.details"


def begin_format_9(api: Caller, held: dict[str, Any]) -> None:
    """Finish two jobs whose retention ends before their idempotency keys do. The story goes on while the first one's minute passes."""
    held["expiring"] = {}
    for key, retention_s in (("expired", 60), ("expires-later", 5_400)):
        held["expiring"][key] = api.create("expiring", key, retention_s=retention_s)
        api.end(api.claim("expiring")[0], "succeeded")


def write_format_9(api: Caller, held: dict[str, Any]) -> None:
    _write_waits(api, held)
    _write_retry_progress(api, held)
    _write_blobs(api, held)
    _write_keys(api, held)
    _write_parents(api, held)
    _write_schedules(api)
    _write_repeatable_changes(api, held)


def end_format_9(api: Caller, held: dict[str, Any]) -> None:
    """Wait until only a tombstone is left of the job whose retention is a minute."""
    wait_until(lambda: api.call("GET", f"/v1/jobs/{held['expiring']['expired']}")[0] == 404, timeout_s=180, every_s=0.5)


def paths_of_format_9(held: dict[str, Any]) -> list[str]:
    """Return the reads that show format 9's data, beyond those that the story makes for every job."""
    paths = ["/v1/jobs?queue=per-customer&job_key=customer-1", "/v1/jobs?queue=busy-key&job_key=document-1"]
    paths += [f"/v1/jobs?parent={held[name]}" for name in ("keyed_parent", "dead_parent", "lenient_parent")]
    schedules = ("detailed", "retimed", "interrupted")
    return paths + [f"/v1/schedules/{name}{suffix}" for name in schedules for suffix in ("", "/runs")]


def wait_for(api: Caller, job: Any, name: str, timeout_s: int = FAR_S) -> Any:
    """Begin or repeat a claimed job's wait, and return the values of its waits that have ended."""
    return api.ok("POST", f"/v1/attempts/{job['lease_token']}:wait", {"name": name, "timeout_s": timeout_s})["ended"]


def release(api: Caller, job: Any, **fields: Any) -> Any:
    return api.ok("POST", f"/v1/attempts/{job['lease_token']}:release", fields)


def _start(api: Caller, queue: str, **fields: Any) -> Any:
    api.create(queue, **fields)
    return api.claim(queue)[0]


def _start_second_attempt(api: Caller, queue: str, **fields: Any) -> Any:
    api.end(_start(api, queue, **fields), "retryable_failure", error="try again", retry_after_s=0)
    return api.claim(queue)[0]


def _save_step(api: Caller, job: Any) -> None:
    path = f"/v1/attempts/{job['lease_token']}:checkpoint"
    status, answer = api.call("POST", path, {"state": {"steps": {"first": 1}}}, headers={"Wheelsched-New-Step": "1"})
    assert status == 200, answer


def _write_waits(api: Caller, held: dict[str, Any]) -> None:
    """Leave a job that sleeps, one that waits after a timeout, one that has begun a wait but still runs, and a signal that came early."""
    sleeper = _start(api, "sleeper")
    wait_for(api, sleeper, "nap", 3_000)
    release(api, sleeper, delay_s=1)

    waiter = _start(api, "waiter")
    assert wait_for(api, waiter, "reminder", 0) == {"reminder": None}
    wait_for(api, waiter, "approval")
    release(api, waiter, delay_s=1)
    held["waiter"] = waiter["job_id"]

    held["about_to_wait"] = _start(api, "about-to-wait")
    wait_for(api, held["about_to_wait"], "delivery")

    held["signalled"] = api.create("signalled")
    api.ok("POST", f"/v1/jobs/{held['signalled']}:signal", {"name": "paid", "value": {"amount": 5}})


def _write_retry_progress(api: Caller, held: dict[str, Any]) -> None:
    """Leave an earned attempt, retry periods that a snooze and a step have moved, a suspect, and a job that got `:run` as it ran."""
    earner = _start_second_attempt(api, "earner", retry={"max_attempts": 3})
    _save_step(api, earner)
    api.end(earner, "retryable_failure", error="try again", retry_after_s=0)

    release(api, _start_second_attempt(api, "period-snoozed", retry={"for_s": 600}), delay_s=3_000)
    restarted = _start_second_attempt(api, "period-restarted", retry={"for_s": 600})
    _save_step(api, restarted)
    release(api, restarted)

    for payload in ("suspect", "innocent"):
        api.create("suspects", payload=payload)
    for job in api.claim("suspects", 2):
        release(api, job, suspect=job["payload"] == "suspect")

    held["hurried"] = _start(api, "hurried")
    api.ok("POST", f"/v1/jobs/{held['hurried']['job_id']}:run")


def _write_blobs(api: Caller, held: dict[str, Any]) -> None:
    """Leave a waiting job with a step's result in a blob, and a finished one with its own result in a blob."""
    job = _start(api, "step-blob")
    api.ok("POST", f"/v1/attempts/{job['lease_token']}/steps?blob=1", STEP_RESULT.encode())
    release(api, job)
    finished = _start(api, "owned-result")
    api.ok("POST", f"/v1/attempts/{finished['lease_token']}:succeed", OWNED_RESULT)
    held["blob_owners"] = {"step": job["job_id"], "result": finished["job_id"]}


def _write_keys(api: Caller, held: dict[str, Any]) -> None:
    """Leave a key with enough jobs to have a list for each task, and a running job whose replacement has finished."""
    busy = held["busy_key"] = {"index": [], "preview": []}
    for task in ("index", "preview") * 6:
        busy[task].append(api.create("busy-key", job_key="document-1", delay_s=FAR_S, labels={"task": task}))
    held["superseded"] = _start(api, "superseded", job_key="document-1")
    api.end(_start(api, "superseded", job_key="document-1", on_conflict="replace"), "succeeded")


def _write_parents(api: Caller, held: dict[str, Any]) -> None:
    """Leave children with their parent's key, and two parents that have died of a child, of which one was redriven without it."""
    api.ok("PUT", "/v1/queues/per-customer", {"max_concurrency_per_key": 1})
    parent = held["keyed_parent"] = api.create("per-customer", job_key="customer-1", wait_for_children=True)
    held["keyed_children"] = [api.create("per-customer", job_key="customer-1", parent=parent) for _ in range(2)]
    api.ok("POST", f"/v1/jobs/{parent}:close")

    held["dead_parent"], held["lenient_parent"] = (_let_a_parent_die(api, name) for name in ("dead", "lenient"))
    api.ok("POST", f"/v1/jobs/{held['lenient_parent']}:redrive", {"when": "ended"})


def _let_a_parent_die(api: Caller, name: str) -> str:
    parent = api.create(f"{name}-parent", wait_for_children=True)
    child = _start(api, f"{name}-child", parent=parent)
    api.ok("POST", f"/v1/jobs/{parent}:close")
    api.end(child, "fatal_failure", error="unreadable")
    wait_until(lambda: api.ok("GET", f"/v1/jobs/{parent}")["status"] == "DEAD", timeout_s=60)
    return parent


def _write_schedules(api: Caller) -> None:
    """Leave a flow's manual run with details of its own, and two schedules with a deleted run, of which one has changed its timing."""
    tasks = {"first": {"queue": "detailed-first"}, "second": {"queue": "detailed-second", "after": ["first"]}}
    template = {"queue": "detailed", "payload": "usual", "labels": {DETAILS: "of the template"}, "tasks": tasks}
    api.ok("PUT", "/v1/schedules/detailed", {"job_template": template})
    api.ok("POST", "/v1/schedules/detailed/runs", {"payload": "by hand", "payload_details": "of the run"})

    for name in ("retimed", "interrupted"):
        api.ok("PUT", f"/v1/schedules/{name}", {"cron": "0 3 1 1 *", "job_template": {"queue": name}})
        api.ok("POST", f"/v1/schedules/{name}:backfill", {"from": "2027-01-01T00:00:00Z", "to": "2027-01-02T00:00:00Z"})
        (run,) = api.claim(name)
        api.end(run, "succeeded")
        api.ok("POST", f"/v1/jobs/{run['job_id']}:discard", {"finished": True})
    api.ok("PUT", "/v1/schedules/retimed", {"cron": "0 3 1 1,7 *", "job_template": {"queue": "retimed"}})
    for verb in ("pause", "resume"):
        api.ok("POST", f"/v1/schedules/interrupted:{verb}")


def _write_repeatable_changes(api: Caller, held: dict[str, Any]) -> None:
    """Make three changes with idempotency keys. Each would change its job again if a repeat were not recognised."""
    held["changes"] = []

    def change(method: str, job_id: str, verb: str, body: str) -> None:
        sent = {"method": method, "job_id": job_id, "verb": verb, "body": body, "key": f"change-{len(held['changes'])}"}
        api.ok(method, f"/v1/jobs/{job_id}{verb}", body.encode(), sent["key"])
        held["changes"].append(sent)

    change("PATCH", api.create("set-once", delay_s=FAR_S), "", '{"delay_s": 20000000}')
    change("POST", api.create("run-once", delay_s=FAR_S), ":run", "{}")
    api.end(api.claim("run-once")[0], "retryable_failure", error="try later", retry_after_s=FAR_S)
    dead = _start(api, "redriven-once")
    api.end(dead, "fatal_failure", error="unreadable")
    change("POST", dead["job_id"], ":redrive", "{}")
    api.end(api.claim("redriven-once")[0], "fatal_failure", error="still unreadable")
