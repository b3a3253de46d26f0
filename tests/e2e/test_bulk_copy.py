"""`jobs copy` with many jobs, within one node and from another."""

import io
import json
import re
import signal
import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from http_calls import wait_until

from tests.harness.commands import ScriptedNode
from tests.harness.links import free_ports
from tests.harness.process import NodeProcess
from wheelsched.client import Client
from wheelsched.core.tokens import new_token

LATER = datetime.now(UTC).replace(microsecond=0) + timedelta(days=3)
KEPT = ("queue", "run_at", "timing", "priority", "target", "retry", "timeout_s", "start_deadline_s", "labels", "job_key")


class Site:
    """A node that requires tokens."""

    def __init__(self, folder):
        self.token_file, self.clock_file = folder / "token", folder / "clock"
        self.token_file.write_text(new_token())
        settings = {"auth.mode": "token", "auth.admin_token_file": self.token_file, "scheduler.canary_interval_s": 0}
        self.node = NodeProcess(folder / "node", settings=settings | {"clock.offset_file": self.clock_file})
        self.url = self.node.start()
        self.as_source = ("--source-url", self.url, "--source-token-file", self.token_file)

    def client_for(self, tenant):
        client = Client(self.url, token_file=self.token_file, tenant=tenant)
        client.tenants.put(tenant)
        return client


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    sites = [Site(tmp_path_factory.mktemp(name)) for name in ("here", "source")]
    yield sites
    for site in sites:
        site.node.kill()
        assert site.node.log_faults() == []


@pytest.fixture
def tenant(tmp_path, sites, monkeypatch):
    """Give each test its own tenant, and put the destination's credentials in the environment."""
    name = f"t{abs(hash(tmp_path))}"
    monkeypatch.setenv("WHEELSCHED_TENANT", name)
    monkeypatch.setenv("WHEELSCHED_TOKEN_FILE", str(sites[0].token_file))
    return name


@pytest.fixture
def client(sites, tenant):
    with sites[0].client_for(tenant) as client:
        yield client


@pytest.fixture
def source(sites, tenant, client):
    with sites[1].client_for(tenant) as source:
        yield source


@pytest.fixture
def copy(call, sites, monkeypatch):
    """Run `jobs copy`, and return its JSON, or else its stdout and stderr."""
    monkeypatch.setattr(sys, "stdin", io.StringIO())

    def copy(*arguments, code=0):
        status, out, err = call("jobs", "copy", "--url", sites[0].url, *arguments)
        assert status == code, (out, err)
        return json.loads(out) if "--json" in arguments else out + err

    return copy


def finish(client, queue, outcome="fatal_failure"):
    (job,) = client.claim(queue, wait_s=30)
    client.complete(job.lease_token, outcome, **({} if outcome == "succeeded" else {"error": "failed"}))
    return job.job_id


def add_cancelled(client, count, queue="mail", size=200):
    for start in range(0, count, 250):
        numbers = range(start, min(count, start + 250))
        client.jobs.create_many([{"queue": queue, "payload": [number, "x" * size], "run_at": LATER} for number in numbers])
    assert client.jobs.change_many("cancel", queue=queue).changed == count


def described(client, status):
    jobs = [client.jobs.get(job.job_id) for job in client.jobs.iterate(status=status)]
    return {job.labels["case"]: (bytes(job.payload_raw), *(getattr(job, name) for name in KEPT)) for job in jobs}


@pytest.mark.parametrize("from_source", [False, True])
def test_copies_have_every_option_and_byte_and_are_made_once(client, source, sites, copy, from_source):
    origin, headers = source if from_source else client, {"X-Plain": "a", "X-Key": {"secret": "key"}}
    cases = {
        "plain": {},
        "digits": {"payload": b'{"n": [9007199254740993,  1.10, 1e400], "half": "\\ud83d"}'},
        "options": {"job_key": "k", "priority": "bulk", "retry": {"for_s": 600}, "timeout_s": 7, "start_deadline_s": 5, "window_s": 60},
        "callback": {"target": {"type": "http", "url": "https://127.0.0.1:9/a?b=c", "headers": headers, "body": "text", "retry_on": [404]}},
        "blob": {"payload_ref": origin.put_blob(b"\xff not JSON")},
        "celery": {"payload": {"args": [1], "celery": {"headers": {"id": "t1"}, "properties": {}}}, "job_key": "t1"},
    }
    for name, options in cases.items():
        origin.jobs.create("mail", run_at=LATER, labels={"case": name}, **options)
    wanted = described(origin, "SCHEDULED")
    if not from_source:
        client.jobs.change_many("cancel", queue="mail")
    arguments = (*(sites[1].as_source if from_source else ("--queue", "mail")), "--keep-time")
    assert "would copy 6 jobs" in copy(*arguments, "--dry-run") and "--yes" in copy(*arguments, code=2)
    assert described(client, "SCHEDULED") == {}
    assert copy(*arguments, "--yes", "--json") == {"copied": 6, "existing": {}, "left_out": {}, "refused": []}
    assert copy(*arguments, "--dry-run", "--json")["would_copy"] == 0
    assert copy(*arguments, "--yes", "--json") == {"copied": 0, "existing": {"SCHEDULED": 6}, "left_out": {}, "refused": []}
    assert described(client, "SCHEDULED") == wanted


def test_a_filter_leaves_out_the_jobs_that_a_debounce_has_replaced(client, copy):
    jobs = [client.jobs.create("mail", number, run_at=LATER, job_key="k", on_conflict="replace") for number in range(3)]
    client.jobs.change_many("cancel", queue="mail")
    result = copy("--queue", "mail", "--keep-time", "--yes", "--json")
    assert (result["copied"], result["left_out"]) == (1, {"replaced by newer jobs": 2})
    assert [client.jobs.get(job.job_id).payload for job in client.jobs.iterate(status="SCHEDULED")] == [2]
    assert copy(jobs[0].job_id, "--keep-time", "--json")["copied"] == 1


def test_each_job_that_cannot_be_reproduced_is_named_and_the_others_are_copied(client, copy):
    def cancelled(**options):
        return client.jobs.cancel(client.jobs.create("mail", delay_s=600, **options).job_id).job_id

    parent = client.jobs.create("mail", wait_for_children=True).job_id
    child = cancelled(parent=parent)
    client.jobs.cancel(parent)
    client.jobs.create("done")
    client.jobs.create("celery", {"celery": {"headers": {}, "properties": {}}}, job_key="t1")
    client.jobs.create("flows", tasks={"first": {}})
    client.schedules.create("manual", queue="runs")
    client.schedules.run("manual")
    reasons = {
        cancelled(tasks={"a": {}}): "a flow;",
        finish(client, "first"): "a flow's task",
        child: "a child",
        parent: "a parent",
        finish(client, "runs"): "a schedule's run",
        finish(client, "celery"): "a Celery task",
        finish(client, "done", "succeeded"): "add --status SUCCEEDED",
        client.jobs.create("mail", delay_s=600).job_id: "still SCHEDULED",
        "job_" + "0" * 32: "not found",
        "": "not found",
    }
    good = cancelled()
    report = copy(*reasons, good, good, "--keep-time", "--json", code=1)
    assert report["copied"] == 1 and len(report["refused"]) == len(reasons)
    assert all(reasons[each["job_id"]] in each["detail"] for each in report["refused"])
    assert f"{next(iter(reasons))}: it is a flow" in copy("--queue", "mail", "--yes", code=1)


def test_a_job_that_has_succeeded_is_copied_only_on_request_and_its_copy_is_not_copied_again(client, copy):
    client.jobs.create("mail", job_key="k")
    finish(client, "mail", "succeeded")
    assert "no CANCELLED or SKIPPED job" in copy("--queue", "mail", "--yes", code=3)
    arguments = ("--queue", "mail", "--status", "SUCCEEDED", "--yes", "--json")
    assert copy(*arguments)["copied"] == 1
    finish(client, "mail", "succeeded")
    assert copy(*arguments) == {"copied": 0, "existing": {"SUCCEEDED": 1}, "left_out": {"copies of other selected jobs": 1}, "refused": []}
    assert copy(*arguments, "--key", "again")["copied"] == 1


def test_jobs_that_were_due_later_are_copied_only_with_a_choice_of_time(client, copy):
    add_cancelled(client, 2)
    assert "2 of these jobs were due later" in copy("--queue", "mail", "--yes", code=2)
    assert [job.status for job in client.jobs.iterate(queue="mail")] == ["CANCELLED"] * 2
    assert copy("--queue", "mail", "--no-keep-time", "--yes", "--json")["copied"] == 2
    assert [job.fire_at < LATER for job in client.jobs.iterate(queue="mail") if job.status != "CANCELLED"] == [True] * 2


def test_copies_that_were_cancelled_too_are_reported(client, copy):
    add_cancelled(client, 2)
    copy("--queue", "mail", "--keep-time", "--yes")
    client.jobs.change_many("cancel", queue="mail")
    shown = copy("--queue", "mail", "--keep-time", "--yes")
    assert "0 jobs copied, 0 not copied, 2 already existed (2 CANCELLED)" in shown and "will not run" in shown


def test_a_job_that_the_destination_still_has_or_has_run_is_left_out(client, source, sites, copy):
    for each in (client, source):  # equal keys give equal ids, as in a restore
        ids = {name: each.jobs.create(name, idempotency_key=name).job_id for name in ("waiting", "succeeded", "cancelled")}
    finish(client, "succeeded", "succeeded")
    client.jobs.cancel(ids["cancelled"])
    source.jobs.create("running")
    source.claim("running", wait_s=30)
    source.schedules.create("leap", queue="runs", cron="0 0 29 2 *")
    source.queues.put("cancelled", ordered_keys=True)
    assert "queue cancelled has these only at the source: ordered_keys" in copy(*sites[1].as_source, "--dry-run", code=1)
    report = copy(*sites[1].as_source, "--yes", "--json", code=1)
    assert (report["copied"], report["left_out"]) == (1, {"QUEUED at the destination": 1, "SUCCEEDED at the destination": 1})
    assert [each["detail"] for each in report["refused"]] == ["it is RUNNING; add --status RUNNING to run it again"]
    assert copy(*sites[1].as_source, "--status", "RUNNING", "--yes", "--json")["copied"] == 1
    assert sorted(job.queue for job in client.jobs.iterate(status="QUEUED")) == ["cancelled", "running", "waiting"]


def test_a_retry_keeps_its_time_and_a_missed_deadline_stays_missed(client, source, sites, copy):
    source.jobs.create("snoozed", start_deadline_s=600)
    source.complete(source.claim("snoozed", wait_s=30)[0].lease_token, "retryable_failure", error="later", retry_after_s=3_000)
    source.jobs.create("late", start_deadline_s=600, labels={"a": "b"})
    (retrying,) = source.jobs.list(queue="snoozed")
    past = (datetime.now(UTC) - timedelta(hours=1)).isoformat()
    source.request("POST", "/v1/jobs", {"queue": "missed", "start_deadline_s": 600, "requested_at": past})
    wait_until(lambda: source.jobs.list(status="SKIPPED"))
    copy(*sites[1].as_source, "--status", "RETRYING", "--status", "QUEUED", "--status", "SKIPPED", "--keep-time", "--yes")
    wait_until(lambda: client.jobs.list(status="SKIPPED"))
    jobs = {job.queue: job for job in client.jobs.iterate()}
    assert (jobs["snoozed"].fire_at, jobs["snoozed"].start_deadline_s) == (retrying.next_attempt_at, None)
    assert (jobs["late"].status, jobs["missed"].status) == ("QUEUED", "SKIPPED")


def test_the_copy_of_a_retrying_job_still_holds_its_ordered_key(client, source, sites, copy):
    for side in (source, client):
        side.queues.set("ledger", ordered_keys=True)
    source.jobs.create_many([{"queue": "ledger", "payload": number, "job_key": "ada"} for number in range(4)])
    source.complete(source.claim("ledger", wait_s=30)[0].lease_token, "retryable_failure", error="later", retry_after_s=3_000)
    assert "warning" not in copy(*sites[1].as_source, "--keep-time", "--yes")
    assert [client.jobs.get(finish(client, "ledger", "succeeded")).payload for _ in range(4)] == [0, 1, 2, 3]
    client.jobs.create("ledger", "newer", job_key="ada")
    assert "1 ordered job keys, such as ada, have other jobs" in copy(*sites[1].as_source, "--key", "again", "--dry-run")


def test_dead_letters_are_copied_only_on_request_and_can_then_be_discarded(client, copy):
    client.jobs.create_many([{"queue": "mail"}] * 2)
    for _ in range(2):
        finish(client, "mail")
    copy("--queue", "mail", "--yes", code=3)
    assert "2 dead originals are kept" in copy("--queue", "mail", "--status", "DEAD", "--yes")
    assert "2 dead originals discarded" in copy("--queue", "mail", "--status", "DEAD", "--yes", "--discard")
    assert [job.status for job in client.jobs.iterate()] == ["QUEUED"] * 2


def test_a_private_job_is_never_copied_without_its_content(client, copy, tmp_path):
    client.queues.put("mail", private=True)
    add_cancelled(client, 1)
    (token_file := tmp_path / "token").write_text(client.tokens.create("ops", scopes=["read", "produce"]).token)
    assert "it is in a private queue" in copy("--queue", "mail", "--yes", "--token-file", token_file, code=1)
    assert len(client.jobs.list()) == 1


def test_a_callback_is_never_copied_with_its_masks(client, copy, tmp_path):
    job = client.jobs.create("mail", delay_s=9_000, target={"type": "http", "url": "http://127.0.0.1:9/", "headers": {"X-Key": "1"}})
    client.jobs.cancel(job.job_id)
    (token_file := tmp_path / "token").write_text(client.tokens.create("ops", scopes=["read", "produce"]).token)
    for selection in (("--queue", "mail", "--yes"), (job.job_id,)):
        assert "it is a callback whose path, query or headers are hidden" in copy(*selection, "--token-file", token_file, code=1)
    assert len(client.jobs.list()) == 1


def test_a_wrong_url_token_or_filter_is_an_error_before_anything_is_created(client, source, sites, copy, tmp_path):
    source.jobs.create("mail")
    source.jobs.create("other")
    here, there = sites
    for name, options in (("reader", {"scopes": ["read"]}), ("mailer", {"scopes": ["read", "produce"], "queues": ["mail"]})):
        (tmp_path / name).write_text(client.tokens.create(name, **options).token)
    for arguments, code, message in (
        (("--source-url", f"http://127.0.0.1:{free_ports(1)[0]}"), 5, "check --source-url"),
        (("--source-url", ""), 2, "is not an http URL"),
        (("--source-url", f"{there.url}/ui"), 5, "wheelsched node"),
        (("--source-url", there.url), 1, "gets only the token in --source-token-file"),
        (("--source-url", there.url, "--source-token-file", here.token_file), 1, "at the source"),
        (("--source-url", there.url, "--source-token-file", tmp_path / "missing"), 2, "cannot be read"),
        ((*there.as_source, "--token-file", there.token_file), 1, "token"),
        ((*there.as_source, "--token-file", tmp_path / "reader"), 1, "lacks the produce scope"),
        ((*there.as_source, "--token-file", tmp_path / "mailer"), 1, "other"),
        ((*there.as_source, "--tenant", "misspelt"), 3, "misspelt"),
        ((*there.as_source, "--queue", ""), 2, "queue"),
        ((*there.as_source, "--queue", "mial"), 3, "at the source matches the filter"),
        (("--queue", "mial", "--status", "CANCELLED", "--dry-run"), 3, "no CANCELLED job of tenant"),
        (("--finished-from", "2026-01-01T00:00Z"), 3, "matches the filter"),
        ((*there.as_source, "--job-key", "k"), 2, "job_key needs queue"),
        ((*there.as_source, "--finished-from", "2026-01-01T00:00Z"), 2, "add --status"),
        ((), 2, "give job ids or a filter"),
        (("--status", "QUEUED"), 2, "would run twice"),
        (("job_1", "--queue", "mail"), 2, "either job ids or a filter"),
        (("--queue", "mail", "--payload", "1"), 2, "--payload-contains"),
        (("--queue", "mail", "--source-token-file", there.token_file), 2, "need --source-url"),
    ):
        assert message in copy(*arguments, "--yes", code=code), arguments
    assert len(client.jobs.list()) == 0


def test_copying_a_whole_tenant_that_has_no_jobs_is_not_an_error(source, sites, copy):
    assert "0 jobs copied, 0 not copied" in copy(*sites[1].as_source, "--yes")


@pytest.mark.parametrize("has_own_token", [False, True])
def test_each_side_gets_only_its_own_token(call, monkeypatch, tmp_path, has_own_token):
    nodes = here, there = ScriptedNode(), ScriptedNode()
    for node in nodes:
        node.answers["GET", "/v1/session"] = 200, {"tenant": None, "scopes": ["admin"]}
    there.answers["GET", "/v1/jobs"] = 200, {"jobs": [], "next_cursor": None}
    monkeypatch.setenv("WHEELSCHED_TOKEN", "for-here")
    (tmp_path / "token").write_text(token := new_token())
    own = ("--source-token-file", tmp_path / "token") if has_own_token else ()
    result = call("jobs", "copy", "--url", here.url, "--source-url", there.url, *own, "--yes")
    for node in nodes:
        node.close()
    assert result[0] == 0, result
    sent = [{headers.get("Authorization") for *_, headers in node.asked} for node in nodes]
    assert sent == [{"Bearer for-here"}, {f"Bearer {token}" if has_own_token else None}]


@pytest.mark.linux
@pytest.mark.parametrize("count", [1_000, pytest.param(10_000, marks=[pytest.mark.soak, pytest.mark.timeout(1_200)])])
def test_a_copy_that_is_killed_halfway_and_repeated_creates_each_job_once(client, sites, copy, count):
    add_cancelled(client, count)
    arguments = ("--queue", "mail", "--keep-time", "--yes", "--json")
    # The process kills itself once half of the jobs have been accepted, before it has seen that.
    program = f"""
import os, signal
from wheelsched.cli import main
from wheelsched.cli.shared import node_client
send, sent = node_client.NodeConnection.send_batch, []
def send_then_die(self, path, member, items):
    results = send(self, path, member, items)
    sent.append(len(items))
    if sum(sent) >= {count // 2}:
        os.kill(os.getpid(), signal.SIGKILL)
    return results
node_client.NodeConnection.send_batch = send_then_die
main()
"""
    killed = subprocess.run([sys.executable, "-c", program, "jobs", "copy", "--url", sites[0].url, *arguments], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert copy(*arguments) == {"copied": count // 2, "existing": {"SCHEDULED": count // 2}, "left_out": {}, "refused": []}
    copies = Counter((job.payload[0], job.fire_at) for job in client.jobs.iterate(status="SCHEDULED"))
    assert copies == Counter((number, LATER) for number in range(count))


@pytest.mark.linux
@pytest.mark.parametrize(
    ("few", "many", "size"), [(300, 900, 60_000), pytest.param(2_000, 22_000, 2_000, marks=[pytest.mark.soak, pytest.mark.timeout(1_200)])]
)
def test_memory_does_not_grow_with_the_number_of_jobs(client, sites, few, many, size):
    """Keeping the additional jobs would take 36 MB in the small case, and over 40 MB in the large one."""
    program = "import atexit; from wheelsched.cli import main; atexit.register(lambda: print(open('/proc/self/status').read())); main()"
    peaks_kib = []
    for count in (few, many):
        add_cancelled(client, count, f"q{count}", size)
        command = [sys.executable, "-c", program, "jobs", "copy", "--url", sites[0].url, "--queue", f"q{count}", "--keep-time", "--yes"]
        out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert f"{count} jobs copied" in out
        peaks_kib.append(int(re.search(r"VmHWM:\s*(\d+)", out)[1]))
    print(f"peak memory in KiB for {few} and {many} jobs: {peaks_kib}")
    assert peaks_kib[1] - peaks_kib[0] < 20_000


def test_a_blob_that_is_too_old_to_attach_is_uploaded_again(call, tmp_path):
    site = Site(tmp_path)
    try:
        with site.client_for("acme") as client:
            job = client.jobs.cancel(client.jobs.create("mail", payload_ref=client.put_blob(b"scan")).job_id)
            site.node.kill()
            site.clock_file.write_text(str(25 * 3_600_000))
        with Client(site.node.start(), token_file=site.token_file, tenant="acme") as client:
            for more in ((), ("--yes",)):
                result = call(
                    "jobs", "copy", job.job_id, *more, "--url", site.node.url, "--tenant", "acme", "--token-file", site.token_file
                )
                assert result[0] == 0, result
            assert [client.get_blob(each.payload_ref) for each in client.jobs.iterate(status="QUEUED")] == [b"scan", b"scan"]
    finally:
        site.node.kill()
