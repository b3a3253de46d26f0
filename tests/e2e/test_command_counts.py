"""A command that reports a count counts only what it did."""

import http.client
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from wheelsched.client import Client


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def lossy_url(node):
    """The URL of a proxy that loses the first response from each path."""
    seen = set()

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            upstream = http.client.HTTPConnection(node.url.removeprefix("http://"))
            upstream.request("POST", self.path, self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers))
            response = upstream.getresponse()
            body = response.read()
            upstream.close()
            if self.path in seen:
                self.send_response_only(response.status)
                for header in (*response.getheaders(), ("Connection", "close")):
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(body)
            seen.add(self.path)

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def write_lines(path, items):
    path.write_text("".join(json.dumps(item) + "\n" for item in items))
    return path


def test_loading_a_file_again_reports_its_cancelled_jobs_instead_of_counting_them_as_created(call, node, client, tmp_path):
    jobs = [{"queue": "mail", "delay_s": 600, "idempotency_key": f"k{number}", "labels": {"n": str(number % 2)}} for number in range(5)]
    command = ("jobs", "create", "--url", node.url, "--from", write_lines(tmp_path / "jobs", jobs[:4]))
    assert call(*command) == (0, "4 jobs created, 0 rejected\n", "")
    client.jobs.change_many("cancel", labels={"n": "0"})
    write_lines(tmp_path / "jobs", jobs)
    code, out, err = call(*command)
    assert (code, out) == (1, "1 jobs created, 0 rejected, 4 already existed (2 CANCELLED, 2 SCHEDULED)\n")
    assert "2 of the existing jobs will not run" in err and "jobs copy" in err
    report = json.loads(call(*command, "--json")[1])
    assert (report["created"], report["existing"]) == (0, {"CANCELLED": 2, "SCHEDULED": 3})


def test_a_payload_that_python_cannot_decode_does_not_hide_the_count(call, node, tmp_path):
    (file := tmp_path / "jobs").write_text('{"queue": "mail", "payload": [1e400, "\\ud83d"]}')
    assert call("jobs", "create", "--url", node.url, "--from", file)[:2] == (0, "1 jobs created, 0 rejected\n")


def test_a_job_that_a_job_key_kept_is_not_counted_as_created(call, node, tmp_path):
    file = write_lines(tmp_path / "jobs", [{"queue": "mail", "delay_s": 600, "job_key": "k", "on_conflict": "keep"}] * 3)
    assert call("jobs", "create", "--url", node.url, "--from", file)[1] == "1 jobs created, 0 rejected, 2 already existed (2 SCHEDULED)\n"


@pytest.mark.parametrize(("verb", "done"), [("redrive", "redriven"), ("discard", "discarded")])
def test_a_used_key_does_not_report_dead_letters_as_changed_again(call, node, client, verb, done):
    def add_dead_letter():
        client.jobs.create("mail")
        client.complete(client.claim("mail", wait_s=30)[0].lease_token, "fatal_failure", error="failed")

    command = ("dead-letters", verb, "mail", "--all", "--key", "nightly", "--url", node.url, *["--yes"] * (verb == "discard"))
    add_dead_letter()
    assert call(*command)[:2] == (0, f"1 {done}\n")
    add_dead_letter()
    assert call(*command)[1].startswith(f"0 {done}; an earlier request with this key had {done} 1")
    assert json.loads(call(*command, "--json")[1]) == {done: 0, "earlier": 1}
    assert len(client.dead_letters.list("mail")) == 1


@pytest.mark.parametrize("key", [(), ("--key", "nightly")])
def test_a_command_that_retries_after_a_lost_response_counts_its_work(call, client, lossy_url, tmp_path, key):
    file = write_lines(tmp_path / "jobs", [{"queue": "mail"}])
    # Under a given key, the job could just as well come from an earlier command.
    report = "0 jobs created, 0 rejected, 1 already existed (1 QUEUED)\n" if key else "1 jobs created, 0 rejected\n"
    assert call("jobs", "create", "--from", file, *key, "--url", lossy_url)[:2] == (0, report)
    client.complete(client.claim("mail", wait_s=30)[0].lease_token, "fatal_failure", error="failed")
    assert call("dead-letters", "redrive", "mail", "--all", *key, "--url", lossy_url)[:2] == (0, "1 redriven\n")


def test_an_import_says_how_many_schedules_it_left_unchanged(call, node, tmp_path):
    command = ("import", "crontab", tmp_path / "crontab", "--zone", "UTC", "--apply", "--url", node.url)
    (tmp_path / "crontab").write_text("1 2 * * * one\n")
    assert "already had" not in call(*command)[1]
    (tmp_path / "crontab").write_text("1 2 * * * one\n1 2 * * * two\n")
    assert "1 of them already had this definition" in call(*command)[1]


def test_other_counts_leave_out_what_had_been_done_before(call, node, client):
    def run(*arguments):
        return json.loads(call(*arguments, "--url", node.url, "--json")[1])

    client.jobs.create_many([{"queue": "mail", "delay_s": 600}] * 2)
    for command in (("run",), ("cancel",), ("discard", "--finished")):
        assert [run("jobs", *command, "--queue", "mail", "--yes")["changed"] for _ in range(2)] == [2, 0]
    client.schedules.create("daily", queue="reports", cron="0 0 * * *")
    backfill = ("schedules", "backfill", "daily", "--from", "2026-01-01T00:00:00Z", "--to", "2026-01-03T00:00:00Z")
    assert [run(*backfill)["created"] for _ in range(2)] == [2, 0]
    assert [run("schedules", "delete", "daily")["deleted"] for _ in range(2)] == [["daily"], []]


def test_a_listing_as_json_is_complete_unless_it_is_given_a_limit(call, node, client):
    client.jobs.create_many([{"queue": "many", "delay_s": 600}] * 120)
    command = ("jobs", "list", "--url", node.url, "--queue", "many")
    assert len(json.loads(call(*command, "--json")[1])["jobs"]) == 120
    assert len(json.loads(call(*command, "--json", "--limit", "100")[1])["jobs"]) == 100
    assert "showing the first 100" in call(*command)[1]
