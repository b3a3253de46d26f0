"""An import keeps what a user has changed, also while the import runs."""

from __future__ import annotations

import asyncio
import json

import pytest

from tests.harness.node import open_test_node
from tests.support.imports_reference import NOW_MS
from tests.support.input_kinds import CELERY_DUMP, CRONJOB, SAM, SERVERLESS
from wheelsched.cli.importing import apply
from wheelsched.cli.shared.node_client import NodeConnection

pytestmark = pytest.mark.slow

JOB = {"spec": {"template": {"spec": {"containers": [{"image": "x"}]}}}}


class Team:
    """Runs commands against a node. Its methods block, so call them in a thread."""

    def __init__(self, url, call, file):
        self.url, self.call, self.file = url, call, file

    def import_text(self, importer, text, *options, apply=True):
        self.file.write_text(text)
        return self.call("import", importer, str(self.file), "--zone", "UTC", *["--apply"] * apply, "--url", self.url, *options)[:2]

    def import_jobs(self, *options, names="a", apply=True, **spec):
        spec = {"schedule": "7 * * * *", "jobTemplate": JOB} | spec
        jobs = [{"kind": "CronJob", "metadata": {"name": name, "namespace": "p"}, "spec": spec} for name in names]
        return self.import_text("k8s-cronjob", json.dumps({"kind": "List", "items": jobs}), *options, apply=apply)

    def schedules(self, *arguments):
        code, out, err = self.call("schedules", *arguments, "--url", self.url)
        assert code == 0, out + err

    def stored(self):
        return {one["name"]: one for one in NodeConnection(self.url).get("/v1/schedules")["schedules"]}


@pytest.fixture
async def team(call, call_import, tmp_path):
    async with open_test_node(serve=True, start_ms=NOW_MS) as node:
        yield Team(node.url, call, tmp_path / "source")


def in_thread(test):
    async def run(team, monkeypatch):
        await asyncio.to_thread(test, team, monkeypatch)

    return run


def meanwhile(monkeypatch, action):
    """Run `action` after the import has read the schedules, and before it writes."""
    read = apply._existing_schedules

    def read_and_act(*arguments):
        found = read(*arguments)
        action()
        return found

    monkeypatch.setattr(apply, "_existing_schedules", read_and_act)


@in_thread
def test_changes_are_kept_beside_those_of_the_source(team, _):
    team.import_jobs()
    team.schedules("set", "p.a", "--max-attempts", "9", "--skip-date", "2027-12-25", "--priority", "bulk", "--label", "team=ops")
    edited = team.stored()["p.a"]
    code, out = team.import_jobs()
    assert code == 0 and team.stored()["p.a"] == edited
    assert "p.a: kept what was changed after it was imported: labels, retry" in out
    assert team.import_jobs(schedule="@every 90m", concurrencyPolicy="Replace")[0] == 0
    stored = team.stored()["p.a"]
    template = stored["job_template"]
    assert (stored["every_s"], stored["overlap"], stored["skip_dates"]) == (5400, "replace", ["2027-12-25"])
    assert (template["retry"]["max_attempts"], template["priority"], template["labels"]["team"]) == (9, "bulk", "ops")
    assert team.import_jobs()[0] == 0
    assert (team.stored()["p.a"]["cron"], team.stored()["p.a"]["overlap"]) == ("7 * * * *", "allow")


@in_thread
def test_a_field_that_both_have_changed_is_a_conflict(team, _):
    team.import_jobs(names="ab")
    team.schedules("set", "p.b", "--cron", "8 * * * *", "--timeout", "60")
    before = team.stored()
    assert team.import_jobs("--strict", names="ab", schedule="9 * * * *")[0] == 1 and team.stored() == before
    code, out = team.import_jobs("--json", names="ab", schedule="9 * * * *")
    assert code == 1 and json.loads(out)["conflicts"] == {"p.b": ["times"]} and team.stored()["p.b"] == before["p.b"]
    assert team.import_jobs("--overwrite", names="ab", schedule="9 * * * *")[0] == 0
    stored = team.stored()["p.b"]
    assert (stored["cron"], stored["job_template"]["timeout_s"]) == ("9 * * * *", 60)


@in_thread
def test_a_pause_a_resumption_and_a_return_to_shadow_mode_last(team, _):
    team.import_jobs()
    team.schedules("pause", "p.a")
    assert team.import_jobs(schedule="8 * * * *")[0] == 0 and team.stored()["p.a"]["paused"]
    team.schedules("resume", "p.a")
    assert team.import_jobs(suspend=True)[0] == 0 and team.stored()["p.a"]["paused"]
    team.schedules("resume", "p.a")
    assert team.import_jobs(suspend=True)[0] == 0 and not team.stored()["p.a"]["paused"]
    team.schedules("set", "p.a", "--shadow")
    code, out = team.import_jobs()
    assert code == 1 and "conflicts with the source in shadow" in out and team.stored()["p.a"]["shadow"]


@in_thread
def test_a_schedule_without_a_record_is_replaced_only_if_it_was_never_changed(team, _):
    for name in ("p.a", "p.b"):
        team.schedules("put", name, "--cron", "1 1 * * *", "--queue", "kubernetes", "--label", "import=k8s-cronjob old")
    team.schedules("set", "p.b", "--max-attempts", "9")
    code, out = team.import_jobs("--source", "old", names="ab")
    assert code == 1 and "not stored: p.b" in out
    assert [one["cron"] for one in team.stored().values()] == ["7 * * * *", "1 1 * * *"]


@in_thread
def test_what_the_node_fills_in_is_not_taken_for_a_change(team, _):
    for queue in ("kubernetes", "celery"):
        assert team.call("queues", "set", queue, "--retry", "4,3", "--url", team.url)[0] == 0
    dag = {"dag_id": "d", "timetable_summary": "4:00:00", "catchup": True, "start_date": "2026-01-01T00:00:00Z", "max_active_runs": 1}
    window = {"Mode": "FLEXIBLE", "MaximumWindowInMinutes": 5}
    target = {"Arn": "arn:aws:sqs:eu-west-1:1:q", "Input": '{"b": 1.10, "a": "é"}'}
    flexible = {"Name": "f", "ScheduleExpression": "rate(5 minutes)", "FlexibleTimeWindow": window, "Target": target}
    sources = [
        ("k8s-cronjob", CRONJOB),
        ("celery-beat", CELERY_DUMP),
        ("airflow", json.dumps(dag)),
        ("crontab", "RANDOM_DELAY=5\n@daily x\n"),
    ]
    sources += [("eventbridge", text) for text in (SAM, SERVERLESS, json.dumps(flexible))]
    for number, (importer, text) in enumerate(sources):
        first, second = (json.loads(team.import_text(importer, text, "--prefix", f"s{number}-", "--json")[1]) for _ in range(2))
        assert first["applied"] and second["applied"] == first["applied"]
        assert not second["edited"] and not second["conflicts"]


@in_thread
def test_a_schedule_that_is_created_meanwhile_is_not_replaced(team, monkeypatch):
    meanwhile(monkeypatch, lambda: NodeConnection(team.url).call("PUT", "/v1/schedules/p.a", body={"job_template": {"queue": "mine"}}))
    code, out = team.import_jobs(names="ab")
    assert code == 1 and "not stored: p.a: a schedule that was not imported" in out
    assert [one["job_template"]["queue"] for one in team.stored().values()] == ["mine", "kubernetes"]


@in_thread
def test_a_schedule_that_is_changed_meanwhile_is_neither_reset_nor_pruned(team, monkeypatch):
    def change():
        for name in ("p.a", "p.b"):
            NodeConnection(team.url).call("PATCH", f"/v1/schedules/{name}", body={"cron": "1 1 * * *"})

    team.import_jobs(names="ab")
    meanwhile(monkeypatch, change)
    assert team.import_jobs("--prune", schedule="8 * * * *")[0] == 1
    assert [one["cron"] for one in team.stored().values()] == ["1 1 * * *"] * 2


@in_thread
def test_a_schedule_that_has_become_a_flow_is_not_pruned(team, _):
    team.import_jobs(names="ab")
    team.schedules("set", "p.b", "--tasks", '{"load": {}}')
    assert team.import_jobs("--prune")[0] == 0 and list(team.stored()) == ["p.a", "p.b"]


@in_thread
def test_a_preview_finds_what_the_import_will_find_and_changes_nothing(team, _):
    team.import_jobs(names="abc")
    team.schedules("set", "p.b", "--cron", "8 * * * *")
    team.schedules("put", "p.d", "--queue", "own", "--every", "1h")
    before, changed = team.stored(), {"names": "abd", "schedule": "9 * * * *"}
    code, out = team.import_jobs(apply=False, **changed)
    assert code == 1 and "would not be stored: p.d: a schedule that was not imported has this name" in out
    code, out = team.import_jobs("--json", apply=False, **changed)
    assert code == 1 and team.stored() == before
    preview, outcome = json.loads(out), json.loads(team.import_jobs("--json", **changed)[1])
    for document in (preview, outcome):
        assert (document["taken"], document["conflicts"], document["gone"]) == (["p.d"], {"p.b": ["times"]}, ["p.c"])


@in_thread
def test_a_preview_names_the_surplus_schedule_that_the_import_deletes(team, _):
    team.import_text("crontab", "1 2 * * * sweep\n3 4 * * * sweep\n")
    first, second = team.stored()
    code, out = team.import_text("crontab", "3 4 * * * sweep\n", apply=False)
    assert code == 0 and f"{second}: no longer in the source, so --apply would delete" in out
    assert list(team.stored()) == [first, second]
