"""The commands that find and repair jobs, against a real node."""

import io
import json
import re
import subprocess
import sys

import pytest

from tests.harness.celery_workers import wait_for
from tests.harness.process import NodeProcess
from tests.support.threaded_servers import http_server
from wheelsched.client import Client

pytestmark = pytest.mark.xdist_group("repair")
ENVELOPE = {"headers": {"id": "old"}, "properties": {}}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = NodeProcess(tmp_path_factory.mktemp("repair") / "node", settings={"executor.allow_networks": '["127.0.0.0/8"]'})
    node.start()
    yield node
    node.kill()
    assert node.log_faults() == []


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def run(call, node, monkeypatch):
    """Run a command, and return its stdout and stderr. With `typed`, it has a terminal."""

    def run(line, *more, typed=None, code=0):
        terminal = io.StringIO(typed)
        terminal.isatty = lambda: typed is not None
        monkeypatch.setattr(sys, "stdin", terminal)
        status, out, err = call(*line.split(), *more, "--url", node.url)
        assert status == code, (out, err)
        return out, err

    return run


def fail_next(client, queue, error="failed"):
    (job,) = client.claim(queue, wait_s=30)
    client.complete(job.lease_token, "fatal_failure", error=error)
    return job.job_id


def test_upcoming_runs_are_taken_only_on_request(client, run):
    next_run = client.schedules.create("monthly", queue="bill", cron="0 0 1 * *").next_runs[0]
    client.jobs.create("bill", {"args": [4711]}, labels={"task": "remind"})
    out, err = run("jobs cancel --queue bill", typed="y\n")
    assert all(text in err + out for text in ("cancel 1 job?", "STATUS", "remind", "4711", "1 matched, 1 changed"))
    assert run("jobs run --queue bill --yes") == ("0 matched, 0 changed\n", "")
    assert client.schedules.get("monthly").next_runs[0] == next_run
    out, err = run("jobs cancel --queue bill --upcoming-runs --dry-run")
    assert out == "would cancel 1 job\n" and "This includes 1 upcoming run of monthly." in err
    assert run("jobs cancel --queue bill --upcoming-runs --yes") == ("1 matched, 1 changed\n", "")
    assert client.schedules.get("monthly").next_runs[0] > next_run
    client.schedules.delete("monthly")
    assert client.schedules.create("monthly", queue="bill", cron="0 0 1 * *").next_runs[0] == next_run


def test_an_error_is_matched_by_the_line_that_lists_show(client, run):
    for number in range(3):
        client.jobs.create("ship", {"args": [number], "kwargs": {"to": "ada"}, "celery": ENVELOPE}, labels={"task": "send"})
    timed_out = fail_next(client, "ship", {"type": "TimeoutError", "message": "timed out"})
    others = [fail_next(client, "ship", {"type": "HTTPError", "message": "422", "traceback": "get(timeout=2)"}) for _ in range(2)]
    out, err = run("jobs list --task send --since 2h --payload ADA --error timeout --wide")
    assert len(out.splitlines()) == 2 and timed_out in out and '0, to="ada"' in out and "Blobs and encoded" in err
    shown = "".join(run("dead-letters discard ship --all --error-contains timeout", typed="n\n", code=1))
    assert "delete 2 jobs" in shown and "HTTPError: 422" in shown
    run("jobs discard", timed_out, "--error", "", code=2)
    run("jobs discard --queue ship --error timeout --yes")
    assert [job.job_id for job in client.dead_letters.list("ship")] == others


@pytest.mark.parametrize("option", ["--payload", "--error"])
def test_a_search_text_in_another_encoding_is_rejected(run, option):
    for line in ("jobs list", "jobs cancel --dry-run"):
        assert f"{option} is not valid UTF-8" in run(line, option, "J\udcfcrgen", code=2)[1]


def test_a_preview_shows_arguments_as_a_list_does(client, run):
    client.jobs.create("names", json.dumps({"args": [7], "kwargs": {"to": "Jürgen"}}).encode())
    client.jobs.create("names", ["long" * 100])
    for shown in (run("jobs list --queue names --wide")[0], run("jobs cancel --queue names --dry-run")[1]):
        assert '7, to="Jürgen"' in shown and '["longlong' in shown


def test_ids_on_the_command_line_do_not_reorder_a_key(client, run):
    client.queues.put("ordered", ordered_keys=True)
    client.jobs.create_many([{"queue": "ordered", "job_key": "k"}] * 5)
    ids = [fail_next(client, "ordered") for _ in range(5)]
    run("jobs redrive", *reversed(ids))
    assert [fail_next(client, "ordered") for _ in ids] == ids


def test_a_copy_keeps_the_options_and_every_digit(client, run):
    options = {"labels": {"a": "b"}, "job_key": "k", "priority": "bulk", "retry": {"for_s": 600}, "timeout_s": 7}
    original = client.jobs.create("copies", b"[9007199254740993,1.10]", **options)
    assert "it is still" in run("jobs copy", original.job_id, code=1)[1]
    fail_next(client, "copies")
    copy = client.jobs.get(json.loads(run("jobs copy --json", original.job_id)[0])["job_id"])
    assert all(getattr(copy, name) == getattr(original, name) for name in (*options, "payload_raw", "queue"))
    run("jobs copy --payload 5 --discard", original.job_id)
    assert [job.payload for job in client.jobs.list(queue="copies")] == [copy.payload, 5]
    flow = client.jobs.cancel(client.jobs.create("flows", tasks={"a": {}}, delay_s=60).job_id)
    assert "it is a flow" in run("jobs copy", flow.job_id, code=1)[1]


REFUND = {"args": ["ada@example,com", "EUR"], "kwargs": {"cents": 500, "order": {"id": 7, "lines": []}}}


@pytest.mark.parametrize(
    ("payload", "corrected", "dropped"),
    [
        (REFUND, {"args": ["ada@example.com"]}, "args[1], kwargs.cents, kwargs.order.id, kwargs.order.lines"),
        (REFUND, REFUND | {"kwargs": {"cents": 5, "order": {"lines": []}}}, "kwargs.order.id"),
        (REFUND, REFUND | {"args": ["ada@example.com", None], "note": 1}, ""),
        ({"args": ["x" * 100_000], "kwargs": {"cents": 500}}, {"args": ["x"]}, "kwargs.cents"),
        ({"task": "t", "args": [1], "kwargs": {}, "celery": ENVELOPE}, {"task": "t", "args": [2]}, ""),
        (dict.fromkeys("abcdefghijk"), 5, "a, b, c, d, e, f, g, h, i, j and more"),
        (["wheelsched.codec", "AAAA"], {"args": [1]}, ""),
    ],
)
def test_a_scripts_copy_replaces_the_whole_payload_and_names_what_it_drops(client, run, payload, corrected, dropped):
    original = client.jobs.cancel(client.jobs.create("refunds", payload).job_id)
    out, err = run("jobs copy --json", original.job_id, "--payload", json.dumps(corrected))
    assert client.jobs.get(json.loads(out)["job_id"]).payload == corrected
    assert "".join(line.partition("the copy lacks ")[2] for line in err.splitlines()) == dropped


def test_a_terminal_does_not_ask_about_a_whole_payload_or_if_a_script_reads_the_output(client, run, monkeypatch):
    original = client.jobs.cancel(client.jobs.create("unasked", REFUND).job_id)
    assert "[y/N]" not in run("jobs copy --payload {}", original.job_id, typed="")[1]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run("jobs copy --payload", json.dumps(REFUND), original.job_id, typed="")[1] == ""


def test_the_helps_searches_select_only_one_customers_jobs(client, run):
    others = [{"customer": 420, "to": "mary.ann@example.com", "total": 42.5}, {"customer": 7, "to": "ann@example.com.au", "at": "10:42:00"}]
    ann, *_ = (client.jobs.create("customers", payload).job_id for payload in ({"customer": 42, "to": "ann@example.com"}, *others))
    for command in ("list", "cancel"):
        texts = set(re.findall(r"""'("[^']+)'""", " ".join(run(f"jobs {command} --help")[0].split())))
        assert texts == {'"customer": 42', '"ann@example.com"'}
    for text in texts:
        assert [job.job_id for job in client.jobs.iterate(queue="customers", payload=text)] == [ann]
    assert [len(list(client.jobs.iterate(queue="customers", payload=text))) for text in ("42", "ann@example.com")] == [3, 3]


@pytest.mark.parametrize("size", [1, 100_000])
def test_a_copy_leaves_out_celerys_envelope_even_from_a_blob(client, run, size):
    task = {"task": "t", "args": ["x" * size]}
    for payload, key in ((task | {"celery": ENVELOPE}, None), (task, "old")):
        original = client.jobs.cancel(client.jobs.create("celery", payload, job_key="old").job_id)
        copy = client.jobs.get(json.loads(run("jobs copy --json", original.job_id)[0])["job_id"])
        assert (copy.payload, copy.job_key) == (task, key)


def test_callbacks_are_grouped_by_endpoint_and_status_and_can_be_copied(client, run):
    def respond(request):
        return b"HTTP/1.1 %b No\r\nContent-Length: 0\r\n\r\n" % request.body

    with http_server("127.0.0.1", respond) as shop, http_server("127.0.0.1", respond) as chat:
        calls = [(f"{shop.url}/paid/1", "401"), (f"{shop.url}/paid/2", "401"), (f"{shop.url}/paid/3", "410"), (f"{shop.url}/news", "401")]
        calls += [(f"{chat.url}/{'x' * number}", "401") for number in range(21)]
        made = client.jobs.create_many([{"queue": "hooks", "target": {"type": "http", "url": url, "body": body}} for url, body in calls])
        wait_for(lambda: len(client.dead_letters.list("hooks")) == len(calls))
        groups = client.dead_letters.errors("hooks").groups
        assert {(group.source, "401" in group.error): group.jobs for group in groups} == {
            (f"POST {shop.url}/paid/#", True): 2,
            (f"POST {shop.url}/paid/#", False): 1,
            (f"POST {shop.url}/news", True): 1,
            (f"POST {chat.url}/…", True): 21,
        }
        assert all(len(client.jobs.list(error_group=group.error_group)) == group.jobs for group in groups)
        run("jobs copy", made[2].job_id)
        wait_for(lambda: len(shop.received) == 5)
        assert (shop.received[-1].path, shop.received[-1].body) == ("/paid/3", b"410")


def test_programs_are_grouped_by_their_exit_status(client, node):
    client.jobs.create_many([{"queue": "programs", "payload": status, "retry": {"max_attempts": 1}} for status in (3, 3, 4)])
    command = [sys.executable, "-m", "wheelsched.cli", "exec", "--url", node.url, "programs", "--", "sh", "-c", "exit $(cat)"]
    with subprocess.Popen(command) as worker:
        try:
            wait_for(lambda: len(client.dead_letters.list("programs")) == 3)
        finally:
            worker.terminate()
    assert [(group.error[-8:], group.jobs) for group in client.dead_letters.errors("programs").groups] == [("status 3", 2), ("status 4", 1)]


def test_a_queue_that_was_paused_before_maintenance_is_still_paused_after_it(client, run):
    client.jobs.create("payments")
    client.queues.pause("broken", note="bad deploy")
    run("queues pause --all", code=2)
    assert "created later is not paused" in run("queues pause --all --note upgrade")[1]
    assert all(queue.paused for queue in client.queues.list()) and not client.claim("payments")
    run("queues resume --all --note upgrade")
    assert [(queue.name, queue.pause.note) for queue in client.queues.list() if queue.paused] == [("broken", "bad deploy")]
    for line in ("pause payment", "resume payment", "set payment --max-concurrency 1"):
        assert "payment has no jobs and no workers; did you mean payments?" in run(f"queues {line}")[1]
    assert run("queues resume payments") == ("payments: resumed\n", "")
