"""The requests that fill a fixture, and what a user holds afterwards. They use plain HTTP, so that every release can serve them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from tests.e2e.http_calls import Http, wait_until
from tests.formats.story_9 import begin_format_9, end_format_9, paths_of_format_9, write_format_9
from tests.harness.forks import sdk_fork_server
from tests.harness.releases import ROOT

# Every fixture is recorded on a clock that starts here, so that a test can set its clock to the time of the recording.
START: Final = "2027-01-05T09:10:00Z"
START_MS: Final = 1_799_140_200_000
ADMIN: Final = "fixture-admin-token-of-no-real-cluster"
LONG: Final = {"timeout_s": 43_200}
# A cluster stores it in three pieces, each with different bytes.
BLOB: Final = b"".join(bytes([number]) * 3_000 for number in range(100))
# It is above the payload limit, so it is stored as a blob.
LARGE_RESULT: Final = list(range(20_000))


class Caller:
    """Sends requests with a token, and retries while a group has no leader."""

    def __init__(self, url: str, token: str = ADMIN) -> None:
        self._url, self._token = url, token

    def call(self, method: str, path: str, body: Any = None, key: str = "", headers: dict[str, str] | None = None) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {self._token}"} | ({"Idempotency-Key": key} if key else {}) | (headers or {})
        give_up = time.monotonic() + 60
        while True:
            with Http(self._url) as http:
                answer = http.call(method, path, body, headers)
            if answer.status != 503 or time.monotonic() > give_up:
                return answer.status, answer.body
            time.sleep(0.1)

    def ok(self, method: str, path: str, body: Any = None, key: str = "") -> Any:
        status, answer = self.call(method, path, body, key)
        assert status < 300, (method, path, status, answer)
        return answer

    def create(self, queue: str, key: str = "", **fields: Any) -> str:
        return str(self.ok("POST", "/v1/jobs", {"queue": queue, **fields}, key)["job_id"])

    def claim(self, queue: str, count: int = 1) -> list[Any]:
        jobs: list[Any] = []
        while len(jobs) < count:
            body = {"max": min(count - len(jobs), 100), "wait_s": 30, "lease_s": 3_000, "worker": "w1"}
            found = self.ok("POST", f"/v1/queues/{queue}:claim", body)["jobs"]
            assert found, f"only {len(jobs)} of {count} jobs of {queue} could be claimed"
            jobs += found
        return jobs

    def end(self, job: Any, outcome: str, **fields: Any) -> Any:
        return self.ok("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": outcome, **fields})

    def save_checkpoint(self, job: Any, number: int) -> None:
        path = f"/v1/attempts/{job['lease_token']}:checkpoint"
        status, answer = self.call("POST", path, {"state": number}, headers={"Wheelsched-Checkpoint-Number": str(number)})
        assert status == 200, answer

    def run_application(self, stage: str, tree: Path | None = None, program: str = "application.py") -> None:
        """Run a stage of a program in this folder with the SDK in `tree`, or with today's."""
        environment = os.environ | {"PYTHONPATH": str(tree or ROOT), "WHEELSCHED_TOKEN": self._token}
        with tempfile.NamedTemporaryFile() as log:
            if tree is None:
                process = sdk_fork_server().start([f"tests.formats.{Path(program).stem}", self._url, stage], environment, Path(log.name))
            else:
                command = [sys.executable, "-P", str(Path(__file__).with_name(program)), self._url, stage]
                process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
            try:
                assert process.wait(300) == 0, Path(log.name).read_text()
            finally:
                process.kill()


def write_story(api: Caller, format_version: int, tree: Path | None, *, halfway: Callable[[], None] = lambda: None) -> dict[str, Any]:
    """Use every kind of stored thing, and return what a user would hold: keys with their bodies, leases, tokens and cursors."""
    held: dict[str, Any] = {"replays": []}

    def keyed(path: str, key: str, body: Any) -> Any:
        text = json.dumps(body, ensure_ascii=False)
        answer = api.ok("POST", path, text.encode(), key)
        held["replays"].append({"path": path, "key": key, "body": text, "answer": answer})
        return answer

    if format_version >= 9:
        begin_format_9(api, held)
    api.ok("PUT", "/v1/queues/mail", {"max_concurrency": 50, "rate_per_s": 1000, "lease_s": 90, "retention_s": 172_800})
    api.ok("POST", "/v1/queues/stopped:pause")
    api.create("stopped", payload="waits for a resume")
    keyed("/v1/jobs", "invoice-7", {"queue": "later", "delay_s": 5_000, "payload": {"b": 1.50, "a": ["ü", None]}, "labels": {"k": "v"}})
    items = [
        {"queue": "later", "run_at": "2027-01-05T10:30:00Z", "idempotency_key": f"b{number}", "payload": number} for number in range(12)
    ]
    keyed("/v1/jobs:batch", "", {"jobs": items})
    api.create("later", delay_s=4_000, timing={"class": "flexible", "window_s": 600}, priority="bulk", start_deadline_s=86_400)
    moved = api.create("later", delay_s=900_000)
    api.ok("PATCH", f"/v1/jobs/{moved}", {"delay_s": 4_500, "payload": "changed", "priority": "critical"})
    held["later"] = 15
    api.ok("DELETE", f"/v1/jobs/{api.create('mail', delay_s=600)}")
    _finish_jobs(api, held)
    halfway()
    _write_schedules(api, held, keyed)
    for number in range(3):
        api.create("leased", payload=number, **LONG)
    held["leases"] = api.claim("leased", 3)
    api.ok("DELETE", f"/v1/jobs/{held['leases'][0]['job_id']}")
    api.ok("POST", f"/v1/attempts/{held['leases'][1]['lease_token']}:heartbeat", {"lease_s": 3_100})
    if format_version >= 1:
        _write_format_1(api, held)
    if format_version >= 2:
        _write_format_2(api, held, keyed)
    if format_version >= 3:
        _write_format_3(api, held, format_version)
        api.run_application("start", tree)
    if format_version >= 4:
        _write_format_4(api, held)
        api.run_application("start", tree, "application_4.py")
    if format_version >= 5:
        _write_format_5(api, held)
        api.run_application("start", tree, "application_5.py")
    if format_version >= 6:
        _write_format_6(api, held)
        api.run_application("start", tree, "application_6.py")
    if format_version >= 7:
        api.run_application("start", tree, "application_7.py")
        held["lines"] = [each["name"] for each in api.ok("GET", "/v1/schedules?queue=lines")["schedules"]]
    if format_version >= 8:
        _write_format_8_options(api, held)
        _write_format_8_keys_and_parents(api, held)
        _write_format_8_schedules(api, held)
    if format_version >= 9:
        write_format_9(api, held)
        api.run_application("start", tree, "application_9.py")
        end_format_9(api, held)
    return held


def _finish_jobs(api: Caller, held: dict[str, Any]) -> None:
    held["finished"] = [api.create("mail", payload=number) for number in range(40)]
    for job in api.claim("mail", 40):
        api.end(job, "succeeded", result={"sent": job["payload"]})
    api.create("retrying", retry={"max_attempts": 3})
    api.end(api.claim("retrying")[0], "retryable_failure", error="try later", retry_after_s=3_000)
    dead = [api.create("dead", f"dead-{number}", payload=number) for number in range(3)]
    for job in api.claim("dead", 3):
        api.end(job, "fatal_failure", error={"type": "ValueError", "message": "no recipient"})
    api.ok("POST", f"/v1/jobs/{dead[0]}:discard")
    api.ok("POST", f"/v1/jobs/{dead[1]}:redrive")
    api.ok("POST", f"/v1/attempts/{api.claim('dead')[0]['lease_token']}:release")
    held["dead"] = dead[2]
    api.ok("POST", f"/v1/jobs/{api.create('early', delay_s=9_000)}:run")


def _write_schedules(api: Caller, held: dict[str, Any], keyed: Callable[[str, str, Any], Any]) -> None:
    hourly = {"cron": "H * * * *", "time_zone": "Europe/Berlin", "jitter_s": 30, "max_concurrency": 2, "start_at": "2027-01-05T09:30:00Z"}
    held["puts"] = {"hourly": hourly | {"job_template": {"queue": "hourly", "payload": {"n": 1}, "labels": {"team": "a"}}}}
    held["puts"]["capped"] = {"cron": "0 3 * * *", "max_concurrency": 1, "job_template": {"queue": "capped", **LONG}}
    held["puts"]["single"] = {"cron": "0 4 * * *", "overlap": "buffer_one", "job_template": {"queue": "single", **LONG}}
    held["puts"]["shadow"] = {"every_s": 1, "shadow": True, "job_template": {"queue": "never"}}
    held["puts"]["ticks"] = {"every_s": 1, "job_template": {"queue": "ticks"}}
    for name, body in held["puts"].items():
        api.ok("PUT", f"/v1/schedules/{name}", body)
    keyed("/v1/schedules", "schedule-key", {"name": "manual", "job_template": {"queue": "manual"}})
    keyed("/v1/schedules/manual/runs", "run-key", {"payload": "by hand"})
    api.ok("POST", "/v1/schedules/capped:backfill", {"from": "2027-01-01T00:00:00Z", "to": "2027-01-04T00:00:00Z"})
    api.ok("POST", "/v1/schedules/single:backfill", {"from": "2027-01-01T00:00:00Z", "to": "2027-01-04T00:00:00Z"})
    api.end(api.claim("capped")[0], "succeeded")
    for job in api.claim("ticks", 2):
        api.end(job, "succeeded")
    for name in ("ticks", "shadow"):
        api.ok("POST", f"/v1/schedules/{name}:pause")
    api.ok("PUT", "/v1/schedules/gone", {"cron": "@daily", "job_template": {"queue": "gone"}})
    api.ok("POST", "/v1/schedules/gone/runs", {})
    api.ok("DELETE", "/v1/schedules/gone")


def _write_format_1(api: Caller, held: dict[str, Any]) -> None:
    api.ok("PUT", "/v1/tenants/acme", {"weight": 3, "max_pending": 1_000})
    held["token"] = api.ok("POST", "/v1/tokens", {"name": "reader", "scopes": ["read"]})["token"]
    api.ok("PUT", "/v1/sinks/quiet", {"url": "http://127.0.0.1:9/events", "queues": ["no-such-queue"]})
    api.create("hooks", delay_s=30_000_000, target={"type": "http", "url": "http://127.0.0.1:9/paid"})
    api.ok("GET", "/v1/signing-secrets?host=example.org")
    api.ok("POST", "/v1/signing-secrets:rotate", {})
    held["flow"] = api.create("etl", tasks={"extract": {}, "load": {"after": ["extract"]}, "report": {"after": ["load"]}})
    api.end(api.claim("extract")[0], "succeeded")
    held["events_cursor"] = api.ok("GET", "/v1/events?limit=20")["next_cursor"]
    held["jobs_cursor"] = api.ok("GET", "/v1/jobs?queue=mail&limit=5")["next_cursor"]


def _write_format_2(api: Caller, held: dict[str, Any], keyed: Callable[[str, str, Any], Any]) -> None:
    api.ok("PUT", "/v1/tenants/strict", {"reject_credentials": True})
    api.ok("PUT", "/v1/queues/ordered", {"max_concurrency_per_key": 1, "retry": {"max_attempts": 7}})
    api.ok("PUT", "/v1/queues/partner", {"rate_per_s": 0.5, "rate_burst": 2})
    api.ok("PUT", "/v1/queues/deleted", {"max_concurrency": 1})
    api.ok("DELETE", "/v1/queues/deleted")
    held["ordered"] = [api.create("ordered", job_key="customer-1", payload=number) for number in range(3)]
    reminder = {"queue": "reminders", "job_key": "user-1", "delay_s": 20_000_000}
    api.create(**reminder, on_conflict="replace", payload="replaced")
    held["reminder"] = api.create(**reminder, on_conflict="replace", payload="kept")
    keyed("/v1/jobs", "kept-key", reminder | {"on_conflict": "keep", "payload": "dropped"})
    api.create("snoozed")
    api.ok("POST", f"/v1/attempts/{api.claim('snoozed')[0]['lease_token']}:release", {"delay_s": 3_000})
    api.create("hooks", delay_s=30_000_000, target={"type": "http", "url": "http://127.0.0.1:9/form", "body": "a=1"})
    held["failing_flow"] = api.create("orders", tasks={"ship": {}, "refund": {"after": ["ship"], "when": "failed"}})
    held["puts"]["workdays"] = {"cron": "0 5 1 7 *", "skip_dates": ["2027-07-01"], "job_template": {"queue": "workdays"}}
    api.ok("PUT", "/v1/schedules/workdays", held["puts"]["workdays"])


def _write_format_3(api: Caller, held: dict[str, Any], format_version: int) -> None:
    parents = held["parents"] = {}
    options = {"wait_for_children": True, "close_within_s": 86_400} | ({"when": "ended"} if format_version >= 8 else {})
    for stage in ("open", "closed", "due"):
        parent = parents[stage] = api.create(f"{stage}-parent", f"parent-{stage}", **options)
        for number in range(3):
            api.create(f"{stage}-children", f"child-{number}", parent=parent, payload=number)
        first, second = api.claim(f"{stage}-children", 2)
        api.end(first, "succeeded", result=1)
        api.end(second, "fatal_failure", error="unreadable")
        if stage != "open":
            api.ok("POST", f"/v1/jobs/{parent}:close")
    api.end(api.claim("due-children")[0], "succeeded", result=2)

    held["resumed"] = api.create("resumed", retry={"for_s": 86_400}, labels={"task": "export"})
    (job,) = api.claim("resumed")
    api.ok("POST", f"/v1/attempts/{job['lease_token']}:checkpoint", {"state": {"row": 50}})
    log = [{"message": f"row {number}", "level": "info", "number": number} for number in (1, 2, 4)]
    api.end(job, "retryable_failure", error="disk full", retry_after_s=3_000, log=log)
    api.create("acknowledged", **LONG)
    (held["acknowledged"],) = api.claim("acknowledged")
    attempt = f"/v1/attempts/{held['acknowledged']['lease_token']}"
    api.ok("POST", f"{attempt}:acknowledge")
    api.ok("POST", f"{attempt}:checkpoint", {"state": "charging"})
    api.ok("POST", f"{attempt}:heartbeat", {"log": [{"message": "before", "number": 1}]})

    api.ok("PUT", "/v1/queues/spaced", {"rate_per_key_per_s": 0.5})
    api.ok("POST", "/v1/queues/resting:pause", {"for_s": 3_000})
    api.create("resting", payload="waits for the pause to end")
    for payload in ("replaced", "kept"):
        api.create("debounced", job_key="document-1", on_conflict="replace", delay_s=3_000, max_delay_s=4_000, payload=payload)


def _write_format_4(api: Caller, held: dict[str, Any]) -> None:
    api.create("large", payload_ref=api.ok("POST", "/v1/blobs", BLOB)["payload_ref"], timeout_s=7 * 86_400)
    api.ok("PUT", "/v1/queues/hooks", {"retry_on": [404]})
    api.create("numbered", **LONG)
    (held["numbered"],) = api.claim("numbered")
    api.save_checkpoint(held["numbered"], 5)


def _write_format_5(api: Caller, held: dict[str, Any]) -> None:
    """Leave one ordered key held by a retry and one by a running job, and a fair queue in which one key has a backlog."""
    api.ok("PUT", "/v1/queues/ledger", {"ordered_keys": True})
    held["ledger"] = {key: [api.create("ledger", job_key=key, payload=number, **LONG) for number in range(3)] for key in ("ada", "bob")}
    holders = held["holders"] = {job["job_key"]: job for job in api.claim("ledger", 2)}
    api.end(holders["ada"], "retryable_failure", error="account locked", retry_after_s=3_000)
    api.ok("PUT", "/v1/queues/fair", {"fair_keys": True})
    for key, count in (("large", 20), ("small", 1), ("tiny", 1)):
        for number in range(count):
            api.create("fair", job_key=key, payload=number)
    api.ok("PUT", "/v1/queues/fragile", {"connect_when_due": True, "count_every_response": True})


def _write_format_6(api: Caller, held: dict[str, Any]) -> None:
    """Leave a callback in a queue with rewrites, and an ordered key whose last job waits behind a spread batch."""
    rules = [
        {"from": "http://127.0.0.2:9/v1", "to": "http://127.0.0.3:9/v2"},
        {"from": "https://127.0.0.4:9", "to": "https://127.0.0.5:9", "secret_headers": {"Authorization": "api"}},
    ]
    api.ok("PUT", "/v1/queues/moved", {"callback_rewrites": rules})
    api.create("moved", delay_s=30_000_000, target={"type": "http", "url": "http://127.0.0.2:9/v1/paid"})
    api.ok("PUT", "/v1/queues/spread", {"ordered_keys": True})
    items = [{"queue": "spread", "job_key": "ada", "payload": number} for number in range(4)]
    created = api.ok("POST", "/v1/jobs:batch", {"jobs": items, "spread_s": 3_600})["results"]
    held["spread"] = [*(item["job"]["job_id"] for item in created), api.create("spread", job_key="ada", payload=4)]
    assert api.ok("GET", f"/v1/jobs/{held['spread'][-1]}")["fire_at"] > "2027-01-05T09:20", "the key would be due while a test reads it"


def _write_format_8_options(api: Caller, held: dict[str, Any]) -> None:
    """Leave jobs with exact delays, with options from their queue or worker, and with their own retention, and two new kinds of blob."""
    api.create("exact", retry={"delays_s": [3_000, 4_000]})
    api.end(api.claim("exact")[0], "retryable_failure", error="try later")
    api.ok("PUT", "/v1/queues/growing", {"retry": {"initial_backoff_s": 700, "factor": 3, "jitter": False}})
    api.create("growing")
    api.create("defaulted")
    body = {"wait_s": 30, "lease_s": 3_000, "worker": "w1"}
    (held["defaulted"],) = api.call("POST", "/v1/queues/defaulted:claim", body, headers={"Wheelsched-Enforces-Timeouts": "true"})[1]["jobs"]
    defaults = {"retry": {"delays_s": [90_000]}, "dead_retention_s": 86_400, **LONG}
    api.ok("POST", f"/v1/attempts/{held['defaulted']['lease_token']}:defaults", defaults)

    api.ok("PUT", "/v1/queues/brief", {"retention_s": 3_600})
    retained = held["retained"] = {}
    for name, queue, outcome, options in (
        ("shorter", "retained", "succeeded", {"retention_s": 5_400}),
        ("dead", "retained", "fatal_failure", {"dead_retention_s": 5_400}),
        ("longer", "brief", "succeeded", {"retention_s": 60 * 86_400}),
    ):
        retained[name] = api.create(queue, **options)
        api.end(api.claim(queue)[0], outcome)

    held["large_result"] = api.create("large-result")
    api.ok("POST", f"/v1/attempts/{api.claim('large-result')[0]['lease_token']}:succeed", LARGE_RESULT)
    typed_ref = api.call("POST", "/v1/blobs", b"a,b", headers={"Content-Type": "text/csv"})[1]["payload_ref"]
    api.create("typed", payload_ref=typed_ref)
    api.ok("POST", "/v1/tokens", {"name": "prometheus", "scopes": ["monitor"], "tenant": None})

    changed, withdrawn = (api.create("changed", payload="old") for _ in range(2))
    wait_until(lambda: api.ok("GET", f"/v1/jobs/{changed}")["status"] == "QUEUED")
    api.ok("PATCH", f"/v1/jobs/{changed}", {"payload": "new", "delay_s": 3_000})
    api.ok("DELETE", f"/v1/jobs/{withdrawn}?if_not_started=true")
    for _ in range(6):
        api.create("bulk", delay_s=30_000_000)
    bulk = {"filter": {"queue": "bulk"}}
    held["bulk"] = bulk | {"cursor": api.ok("POST", "/v1/jobs:cancel", bulk | {"dry_run": True})["start_cursor"]}
    api.ok("POST", "/v1/jobs:cancel", held["bulk"])


def _write_format_8_keys_and_parents(api: Caller, held: dict[str, Any]) -> None:
    """Leave a running job that has been replaced, two tasks that share a key, and parents and a flow whose work has failed or stopped."""
    api.create("replaced", job_key="document-1", **LONG)
    (held["replaced"],) = api.claim("replaced")
    held["successor"] = api.create("replaced", job_key="document-1", on_conflict="replace", delay_s=30_000_000)
    for task in ("index", "preview"):
        api.create("shared-key", job_key="document-1", on_conflict="replace", delay_s=3_000, max_delay_s=4_000, labels={"task": task})

    held["strict_parent"] = api.create("strict-parent", wait_for_children=True)
    for _ in range(2):
        api.create("strict-children", parent=held["strict_parent"])
    api.ok("POST", f"/v1/jobs/{held['strict_parent']}:close")
    api.end(api.claim("strict-children")[0], "fatal_failure", error="unreadable")

    discarded = api.create("discarded-parent", wait_for_children=True)
    api.create("stopping-child", parent=discarded, **LONG)
    (held["stopping_child"],) = api.claim("stopping-child")
    api.ok("DELETE", f"/v1/jobs/{discarded}")
    api.ok("POST", f"/v1/jobs/{discarded}:discard", {"finished": True})

    flow = api.create("given-up", tasks={"hopeless": {}})
    (task,) = api.claim("hopeless")
    api.end(task, "fatal_failure", error="unreadable")
    api.ok("DELETE", f"/v1/jobs/{flow}")
    held["task_of_cancelled_flow"] = task["job_id"]


def _write_format_8_schedules(api: Caller, held: dict[str, Any]) -> None:
    """Leave a schedule at a fixed local time with a deleted run, and the waiting runs of a deleted schedule that had a limit."""
    held["puts"]["local"] = {"cron": "0 11 * * *", "time_zone": "Europe/Berlin", "job_template": {"queue": "local", "retention_s": 86_400}}
    api.ok("PUT", "/v1/schedules/local", held["puts"]["local"])
    held["backfill"] = {"from": "2027-01-01T00:00:00Z", "to": "2027-01-03T00:00:00Z"}
    api.ok("POST", "/v1/schedules/local:backfill", held["backfill"])
    runs = api.claim("local", 2)
    for run in runs:
        api.end(run, "succeeded")
    api.ok("POST", f"/v1/jobs/{runs[0]['job_id']}:discard", {"finished": True})
    api.ok("PUT", "/v1/schedules/retired", {"cron": "0 3 * * *", "max_concurrency": 1, "job_template": {"queue": "retired"}})
    api.ok("POST", "/v1/schedules/retired:backfill", held["backfill"])
    api.ok("DELETE", "/v1/schedules/retired")


def read_story(api: Caller, held: dict[str, Any], format_version: int) -> dict[str, Any]:
    """Return the responses to every read that shows stored data, by path."""
    queues = "/v1/queues?limit=1000" if format_version >= 9 else "/v1/queues"  # From format 9 on, they do not fit on a default page.
    paths = ["/v1/jobs?limit=1000", queues, "/v1/queues/dead/dead-letters", "/v1/schedules", "/v1/jobs?label=k:v"]
    paths += [f"/v1/jobs?status={status}&limit=1000" for status in ("SCHEDULED", "QUEUED", "RUNNING", "DEAD", "CANCELLED")]
    paths += [f"/v1/schedules/{name}/runs" for name in (*held["puts"], "manual")]
    for job in api.ok("GET", paths[0])["jobs"]:
        if job["job_id"] not in held["finished"][3:]:
            paths += [f"/v1/jobs/{job['job_id']}{suffix}" for suffix in ("", "/attempts", "/events")]
    if format_version >= 1:
        paths += ["/v1/tenants", "/v1/tokens", "/v1/sinks", "/v1/audit", "/v1/signing-secrets?host=example.org"]
        paths += [f"/v1/events?limit=30&cursor={held['events_cursor']}", f"/v1/jobs?queue=mail&limit=5&cursor={held['jobs_cursor']}"]
    if format_version >= 2:
        paths += ["/v1/jobs?queue=ordered&job_key=customer-1", "/v1/jobs?queue=reminders&job_key=user-1"]
    if format_version >= 3:
        paths += [f"/v1/jobs?parent={parent}" for parent in held["parents"].values()]
        paths += [f"/v1/jobs/{job_id}/logs" for job_id in (held["resumed"], held["acknowledged"]["job_id"])]
    if format_version >= 6:
        paths += [
            "/v1/queues/moved",
            *(f"/v1/schedules/{each['name']}" for each in api.ok("GET", "/v1/schedules?queue=crontab")["schedules"]),
        ]
    if format_version >= 7:
        paths += [f"/v1/schedules/{name}" for name in held["lines"]]
    if format_version >= 9:
        paths += paths_of_format_9(held)
    return {path: api.ok("GET", path) for path in paths}
