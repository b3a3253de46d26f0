"""Makes three mistakes on three nodes that back up to a real S3 server, and pastes the commands of docs/operate/on-call.md into a shell."""

import os
import re
import sysconfig
from collections import Counter
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from itertools import count, dropwhile

import pytest
from http_calls import wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports
from tests.harness.pages import ROOT, Terminal, all_blocks_of
from tests.harness.seaweed import BUCKET, run_seaweed
from wheelsched.client import Client
from wheelsched.core import exact_json
from wheelsched.core.errors import NotFound
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.tokens import new_token

pytestmark = [pytest.mark.linux, pytest.mark.timeout(600)]

LATER = datetime.now(UTC).replace(microsecond=0) + timedelta(days=3)
LARGE = {"text": "x" * 100_000}


class Reader:
    """Pastes the guide's blocks, with only the facts of this site filled in."""

    def __init__(self, folder, terminal):
        self._folder, self._terminal, self._numbers = folder, terminal, count()
        blocks = dropwhile(lambda block: "test_undo.py" not in block.remark, all_blocks_of(ROOT / "docs/operate/on-call.md"))
        self._blocks = [block.text for block in blocks]
        self.unused = set(self._blocks)
        self.facts = {"s3://my-bucket/wheelsched": f"s3://{BUCKET}", "8090": str(free_ports(1)[0])}

    def _text(self, words):
        (text,) = [block for block in self._blocks if words in block]
        self.unused.discard(text)
        return re.sub("|".join(map(re.escape, self.facts)), lambda found: self.facts[found[0]], text)

    def paste(self, words, exit_code=0):
        """Run the block that has these words, and return its output. Every line must end with `exit_code`."""
        text, start, mark = self._text(words), len(self._terminal.shown), f"end of step {next(self._numbers)}."
        if exit_code:
            text = "".join(f"{line} && false || [ $? = {exit_code} ]\n" for line in text.splitlines())
        self._terminal.paste(f"{{ {text}}} </dev/null\necho {mark}\n")
        self._terminal.wait_for(re.escape(mark))
        return self._terminal.shown[start:]

    def find_mistake(self, action):
        at = next(line.split()[0] for line in self.paste("wheelsched audit").splitlines() if f" {action} " in line)
        self.facts |= {"MISTAKE": at, "BEFORE": format_instant(parse_instant(at) - 1)}

    def open_backup(self, admin):
        def is_backed_up():
            until = exact_json.read(admin.request("GET", "/v1/backups/continuous"))["restorable_until"]
            return until and parse_instant(until) > parse_instant(self.facts["MISTAKE"])

        wait_until(is_backed_up, timeout_s=120, every_s=0.2)
        (self._folder / "scratch.yaml").write_text(self._text("data_dir: scratch-data"))
        assert "acme" in self.paste("wheelsched restore")

    def open_backup_too_soon(self):
        """Ask for a time that the backup has not reached, and return the output."""
        (self._folder / "scratch.yaml").write_text(self._text("data_dir: scratch-data"))
        self.facts["BEFORE"] = LATER.isoformat()
        return self.paste("wheelsched restore")


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Yield the reader, and clients for the cluster, the tenant of the mistakes and another tenant."""
    with ExitStack() as stack:
        seaweed = stack.enter_context(run_seaweed(tmp_path / "s3"))
        (token_file := tmp_path / "admin-token").write_text(new_token())
        settings = {"backups.url": f"s3://{BUCKET}/backups", "backups.lag_max_s": 1, "blobs.url": f"s3://{BUCKET}/blobs"}
        settings |= {"auth.mode": "token", "auth.admin_token_file": token_file}
        cluster = ClusterProcesses(tmp_path / "cluster", group_count=2, settings=settings)
        for node in cluster.nodes.values():
            node.environment |= seaweed.environment
        stack.callback(cluster.kill)
        cluster.start()
        url = ",".join(node.url for node in cluster.nodes.values())
        clients = [stack.enter_context(Client(url, token_file=token_file, tenant=tenant)) for tenant in (None, "acme", "globex")]
        for tenant in ("acme", "globex"):
            clients[0].tenants.put(tenant)
        wait_until(lambda: exact_json.read(clients[0].request("GET", "/v1/backups/continuous"))["restorable_until"], timeout_s=120)
        for name in [name for name in os.environ if name.startswith(("AWS_", "WHEELSCHED_"))]:
            monkeypatch.delenv(name)
        for name, value in (seaweed.environment | {"WHEELSCHED_URL": url, "WHEELSCHED_TOKEN_FILE": str(token_file)}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
        (folder := tmp_path / "work").mkdir()
        monkeypatch.chdir(folder)
        yield Reader(folder, stack.enter_context(closing(Terminal(tmp_path / "screen")))), *clients
        assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []


def waiting_work(client):
    """Return what will run and when, with the schedules' next runs, but without ids."""
    jobs = [client.jobs.get(job.job_id) for job in client.jobs.iterate(status=["SCHEDULED", "QUEUED", "RETRYING"])]
    return Counter((job.queue, job.run_at, bytes(job.payload_raw), job.job_key, job.priority, job.schedule) for job in jobs)


def schedules_of(client):
    return {each.name: (each.cron, each.next_runs, each.pause and each.pause.note) for each in client.schedules.list()}


def run_next(client, queue):
    (job,) = client.claim(queue, wait_s=30)
    client.complete(job.lease_token, "succeeded")
    return job.payload


def test_the_guide_brings_back_exactly_the_work_that_three_mistakes_lost(site):
    reader, admin, acme, globex = site
    acme.queues.put("ledger", ordered_keys=True)
    for client in (acme, globex):
        client.jobs.create("mail", "sent before")
        run_next(client, "mail")
        client.jobs.cancel(client.jobs.create("mail", "cancelled on purpose", run_at=LATER).job_id)
        client.jobs.create_many([{"queue": "mail", "payload": n, "run_at": LATER + timedelta(minutes=n)} for n in range(40)])
        client.jobs.create("mail", LARGE, run_at=LATER, job_key="large", priority="bulk")
        client.schedules.create("digest", queue="mail", cron=f"0 0 1 {(datetime.now(UTC).month + 5) % 12 + 1} *")  # in half a year
        client.schedules.create("report", queue="reports", cron="0 6 29 2 *", payload=LARGE)
        client.schedules.create("sync", queue="reports", cron="0 7 29 2 *")
        client.schedules.pause("sync", note="the target is moving")
    acme.jobs.create_many([{"queue": "ledger", "payload": n, "job_key": "account"} for n in range(10)])
    work, others = waiting_work(acme), list(globex.jobs.iterate())

    assert acme.jobs.change_many("cancel", queue="mail", upcoming_runs=True).changed == 42
    reader.find_mistake("jobs_cancel_many")
    shown = reader.paste("--finished-from", exit_code=1)
    assert "would copy 41 jobs, 1 not copied" in shown and "41 jobs copied, 1 not copied" in shown and "(schedule digest, due" in shown
    reader.facts |= {"NAME": "digest", "DUE": re.search(r"schedule digest, due (\S+)\)", shown)[1]}
    reader.paste("schedules run NAME")
    assert "0 jobs copied, 1 not copied, 41 already existed" in reader.paste("--finished-from", exit_code=1)
    repaired = waiting_work(acme)
    assert repaired > work and [each[-1] for each in repaired - work] == ["digest"]  # the occurrence after the cancelled one

    # An empty node would not be on hold, and would take the cluster's blobs for unused ones.
    assert "does not cover" in reader.open_backup_too_soon() and not os.path.exists("scratch.log")

    acme.schedules.delete("report")
    reader.find_mistake("schedules_delete")
    acme.schedules.set("sync", cron="0 8 29 2 *")
    reader.open_backup(admin)
    assert "1 schedules stored, 0 rejected, 2 left unchanged" in reader.paste("> schedules.json")
    reader.paste("rm -rf")
    schedules = schedules_of(acme) | {"digest": schedules_of(globex)["digest"]}  # with the cancelled occurrence, once it is stored again
    assert waiting_work(acme) == repaired and schedules["sync"][0] == "0 8 29 2 *"

    # A schedule that is stored again creates its next run itself, so the manual run would only be reported as not copied.
    acme.jobs.cancel(acme.jobs.list(schedule="digest", status="SCHEDULED").items[0].job_id)

    # This reader restores to an earlier time than the guide asks for, so a job has run in between.
    acme.jobs.create("urgent", "ran after the backup's time")
    earlier = datetime.now(UTC)
    wait_until(lambda: datetime.now(UTC) > earlier + timedelta(milliseconds=5))
    run_next(acme, "urgent")
    admin.tenants.delete("acme")
    reader.find_mistake("tenants_delete")
    reader.facts["BEFORE"] = earlier.isoformat(timespec="milliseconds")
    reader.open_backup(admin)

    def is_deleted():
        try:
            return not admin.tenants.get("acme")
        except NotFound:
            return True

    wait_until(is_deleted, timeout_s=120, every_s=0.2)
    reader.paste("tenants put")
    reader.paste("queues set")
    assert "CANCELLED" in reader.paste("later-jobs")
    shown = reader.paste("--source-url")
    assert "51 jobs copied, 0 not copied" in shown and "warning" not in shown
    reader.paste("> schedules.json")
    reader.paste("tokens list")
    reader.paste("rm -rf")
    assert waiting_work(acme) == work and schedules_of(acme) == schedules
    assert acme.get_blob(acme.schedules.get("report").payload_ref) == exact_json.encode(LARGE).replace(b" ", b"")
    assert [run_next(acme, "ledger") for _ in range(10)] == list(range(10))

    assert list(globex.jobs.iterate()) == others
    assert not reader.unused and os.listdir() == ["scratch.yaml"]
