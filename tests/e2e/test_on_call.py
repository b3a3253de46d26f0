"""Follows docs/operate/on-call.md from a bad deployment to the last repaired job."""

import json
import re
import shlex
import time
from contextlib import ExitStack
from functools import partial
from itertools import takewhile

import pytest
from http_calls import wait_until

from tests.harness.command_workers import command_worker, lines_of
from tests.harness.pages import ROOT, all_blocks_of
from tests.support.threaded_servers import http_server
from wheelsched.client import Client

pytestmark = pytest.mark.linux

wait = partial(wait_until, timeout_s=90, every_s=0.2)

WORKER = """
import logging, pathlib
from wheelsched.worker import App, Fatal

app, folder = App(), pathlib.Path(__file__).parent

@app.function("mail")
def send(address, customer=None, language="en"):
    if "." not in address or language != "en":
        raise Fatal("bad arguments")
    if not (folder / "fixed").exists():
        logging.warning("looking for welcome.html")
        raise LookupError("no template")
    with open(folder / "sent", "a") as sent:
        print(address, *filter(None, [customer]), file=sent)
"""


class Operator:
    """Runs the guide's commands, and remembers those that have not been used."""

    def __init__(self, call, options):
        self._call, self._options = call, options
        blocks = takewhile(lambda block: "test_undo.py" not in block.remark, all_blocks_of(ROOT / "docs/operate/on-call.md"))
        self._commands = [line for block in blocks for line in re.split(r"\n| && ", block.text.strip())]
        self.unused = set(self._commands)

    def run(self, pattern, exit_code=0, **placeholders):
        (command,) = {command for command in self._commands if re.search(pattern, command)}
        self.unused.discard(command)
        code, output, error = self._call(*(placeholders.get(word, word) for word in shlex.split(command)[1:]), *self._options)
        assert code == exit_code, (command, output, error)
        return output


def first_cells(table, text):
    return [row.split()[0] for row in table.splitlines() if text in row]


class Shop:
    """An application with a worker, a crontab and a callback's receiver, all of which fail until `fix` is called."""

    def __init__(self, folder, url, token_file, stack):
        self.folder, self.accepted = folder, []
        self.client = stack.enter_context(Client(url, token_file=token_file))
        self._receiver = stack.enter_context(http_server("127.0.0.1", self._respond))
        (folder / "shop.py").write_text(WORKER)
        self._write_crontab("no-such-program")
        variables = {"WHEELSCHED_TOKEN_FILE": str(token_file), "PYTHONPATH": str(folder)}
        for arguments in (("worker", "shop:app"), ("crontab", "shop", folder / "crontab", "--zone", "UTC")):
            stack.enter_context(command_worker(url, folder / f"{arguments[0]}.log", *arguments, **variables))

    def _write_crontab(self, program):
        (self.folder / "crontab").write_text(f"HOME={self.folder}\n@every 300d {program} report >> reports\n@every 300d true\n")

    def _respond(self, request):
        if not (self.folder / "fixed").exists():
            return b"HTTP/1.1 400 Bad Request\r\nContent-Length: 13\r\n\r\nunknown field"
        self.accepted.append(request.body)
        return b"HTTP/1.1 204 No Content\r\n\r\n"

    def send(self, address, labels=(), kwargs=(), **options):
        options = {"retry": {"max_attempts": 1}, "labels": {"task": "shop.send", **dict(labels)}, **options}
        return self.client.jobs.create("mail", {"args": [address], "kwargs": dict(kwargs)}, **options).job_id

    def call_back(self, order, path="/paid"):
        return self.client.jobs.create("hooks", order, target={"type": "http", "url": self._receiver.url + path}).job_id

    def schedule_of(self, program):
        (name,) = wait(lambda: [each.name for each in self.client.schedules.list(queue="shop") if program in each.payload["command"]])
        return name

    def wait_for(self, status, *job_ids):
        wait(lambda: all(self.client.jobs.get(job_id).status == status for job_id in job_ids))

    def fix(self):
        (self.folder / "fixed").touch()
        self._write_crontab("echo")
        self.schedule_of("echo")


def fail_earlier(client, address, outcome, **options):
    client.jobs.create("mail", {"args": [address]}, labels={"task": "shop.send"})
    (job,) = client.claim("mail", wait_s=30)
    client.complete(job.lease_token, outcome, error="LookupError: no template", **options)
    return job.job_id


@pytest.mark.timeout(300)
def test_the_guide_repairs_a_bad_deployment_and_changes_no_other_job(make_node, call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (admin := tmp_path / "admin-token").write_text(call("tokens", "new")[1])
    (clock := tmp_path / "clock").write_text(str(-5 * 3_600_000))
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": admin, "clock.offset_file": clock})
    with Client(node.start(), token_file=admin) as client:
        old = fail_earlier(client, "old@example.com", "fatal_failure")
        retrying = fail_earlier(client, "joe@example.com", "retryable_failure", retry_after_s=6 * 3_600)
    node.kill()
    clock.write_text("0")
    url, scopes = node.start(), ("--scope=read", "--scope=operate", "--scope=produce")
    (token := tmp_path / "token").write_text(call("tokens", "create", "on-call", *scopes, "--url", url, "--token-file", admin)[1])
    operator = Operator(call, ["--url", url, "--token-file", token])

    with ExitStack() as stack:
        shop, autumn = Shop(tmp_path, url, admin, stack), {"campaign": "autumn"}
        client = shop.client
        client.schedules.create("newsletter", queue="mail", every_s=86_400, labels=autumn)
        shop.send("mary.ann@example.com", kwargs={"customer": 420, "total": 42.5}, delay_s=86_400)
        unrelated = {shop.send("nobody"), shop.call_back(9, "/retired")}
        succeeded = client.schedules.run(shop.schedule_of("true")).job_id
        mails, calls = {shop.send(f"{name}@example.com") for name in ("bob", "eve")}, {shop.call_back(order) for order in (1, 2)}
        misspelt = shop.send("ann@example.com", kwargs={"customer": 42, "language": "ne"})
        unwanted = shop.send("all@example.com", autumn, delay_s=86_400)
        report = client.schedules.run(broken := shop.schedule_of("no-such-program")).job_id
        shop.wait_for("DEAD", *unrelated, *mails, *calls, misspelt, report)
        shop.wait_for("SUCCEEDED", succeeded)
        before = {job.job_id: job for job in client.jobs.iterate()}

        told = operator.run("check", exit_code=1)
        assert all(words in told for words in ("shop.send", "no-such-program", "127.0.0.1", "400"))
        operator.run("pause")

        errors, groups = operator.run("dead-letters errors"), {}
        for text, job_ids, cause in (
            ("no template", mails, "welcome.html"),
            ("/paid", calls, "unknown field"),
            ("127 (", {report}, "not found"),
        ):
            (groups[text],) = first_cells(errors, text)
            found = first_cells(operator.run("list.*GROUP", GROUP=groups[text]), "job_")
            assert set(found) == job_ids
            assert cause in "".join(operator.run(f"jobs {verb} JOB_ID$", JOB_ID=found[0]) for verb in ("attempts", "get", "logs"))
        assert old in [job.job_id for job in client.jobs.list(error_group=groups["no template"])]
        assert first_cells(operator.run("list --status RETRYING"), "job_") == [retrying]
        for text in ("customer", "ann@"):
            assert first_cells(operator.run(f"list.*--payload.*{text}"), "job_") == [misspelt]

        shop.fix()
        operator.run("resume")
        operator.run("jobs run")
        for text in ("no template", "/paid"):
            assert "would redrive 2 jobs" in operator.run("redrive.*--dry-run", GROUP=groups[text])
            operator.run("redrive.*--yes", GROUP=groups[text])
        assert max(client.jobs.get(job_id).fire_at.timestamp() for job_id in mails | calls) <= time.time() + 10
        payload = json.loads(operator.run("get.*--json", JOB_ID=misspelt))["payload"]
        (tmp_path / "payload.json").write_text(json.dumps(payload).replace('"ne"', '"en"'))
        operator.run("jobs wait", COPY_ID=operator.run("copy", JOB_ID=misspelt).split()[0])
        operator.run("discard JOB_ID", JOB_ID=misspelt)
        operator.run("schedules run", NAME=first_cells(operator.run("schedules list"), "echo")[0])
        operator.run("discard.*GROUP", GROUP=groups["127 ("])
        operator.run("cancel")

        shop.wait_for("SUCCEEDED", *mails, *calls, retrying)
        wait(lambda: set(first_cells(operator.run("--status RUNNING"), "job_")) == unrelated)
        assert "paused" not in operator.run("top")
        after = {job.job_id: job for job in client.jobs.iterate()}

    assert not operator.unused
    assert sorted(lines_of(tmp_path / "sent")) == ["ann@example.com 42", "bob@example.com", "eve@example.com", "joe@example.com"]
    assert (sorted(shop.accepted), lines_of(tmp_path / "reports")) == ([b"1", b"2"], ["report"])
    assert after[unwanted].status == "CANCELLED" and after.keys().isdisjoint({misspelt, report})
    # Editing the line has deleted its schedule, and so its next run.
    repaired = {*mails, *calls, retrying, misspelt, unwanted, *(job_id for job_id, job in before.items() if job.schedule == broken)}
    assert {job_id for job_id, job in before.items() if after.get(job_id) != job} == repaired
    # The new jobs are the corrected line's next run, its manual run and the copy.
    assert sorted(after[job_id].status for job_id in after.keys() - before.keys()) == ["SCHEDULED", "SUCCEEDED", "SUCCEEDED"]
