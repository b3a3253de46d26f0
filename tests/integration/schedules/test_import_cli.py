"""`wheelsched import …`: what is printed, what is sent, and exit codes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.harness.commands import Call, ScriptedNode, problem
from wheelsched.cli.importing.commands import next_runs_text
from wheelsched.cli.importing.merge import with_record
from wheelsched.cli.shared import node_client
from wheelsched.client import Backoff
from wheelsched.cron.importers.local_time_conversion import parse_instant

CRONTAB = """\
CRON_TZ=UTC
30 3 * * * /bin/backup
*/10 * * * * /bin/sweep
@reboot /bin/agent
"""


@pytest.fixture
def crontab(tmp_path: Path) -> Path:
    file = tmp_path / "crontab.txt"
    file.write_text(CRONTAB)
    return file


class Schedules(dict):
    """The answers of a fake node that keeps what is put. `refuses` maps a name to its problem."""

    def __init__(self, node: ScriptedNode) -> None:
        super().__init__({("GET", "/v1/schedules"): (200, lambda _path: {"schedules": self._listed(), "next_cursor": None})})
        self.specs: dict[str, dict[str, Any]] = {}
        self.refuses: dict[str, dict[str, Any]] = {}
        self._node = node
        node.answers = self

    def _listed(self) -> list[dict[str, Any]]:
        return [{"name": name, "shadow": False, "version": 1, **spec} for name, spec in self.specs.items()]

    def get(self, request, default=None):
        method, path = request
        if method not in ("PUT", "PATCH"):
            return super().get(request, default)
        name = path.rpartition("/")[2]
        if refused := self.refuses.get(name):
            return refused["status"], refused
        self.specs[name] = self.specs.get(name, {}) | next(asked[2] for asked in self._node.asked[::-1] if asked[:2] == request)
        return 200, {"version": 1}


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, call_import: Call) -> Iterator[ScriptedNode]:
    node = ScriptedNode()
    monkeypatch.setenv("WHEELSCHED_URL", node.url)
    monkeypatch.setattr(node_client, "RETRIES", 1)
    monkeypatch.setattr(node_client, "BACKOFF", Backoff(initial_s=0, cap_s=0))
    yield node
    node.close()


@pytest.fixture
def schedules(node: ScriptedNode) -> Schedules:
    return Schedules(node)


def test_the_plan_is_told_and_nothing_is_created(call_import: Call, schedules: Schedules, crontab: Path) -> None:
    code, out, _ = call_import("crontab", crontab)
    assert code == 1 and not schedules.specs
    assert "2026-11-06 03:30, 11-07 03:30, 11-08 03:30" in out and "2026-11-05 09:10, 09:20" in out
    assert "problem: line 4: @reboot is not a time" in out
    assert "2 schedules, 1 problem" in out and "nothing was created; use --apply to create the schedules" in out


def test_a_preview_without_a_node_says_what_it_could_not_check(call_import: Call, crontab: Path) -> None:
    crontab.write_text(CRONTAB.replace("@reboot", "#"))
    code, out, err = call_import("crontab", crontab, "--json")
    assert code == 0 and "taken" not in json.loads(out) and "does not show taken names or conflicts" in err


def test_json_is_one_document(call_import: Call, crontab: Path) -> None:
    code, out, _ = call_import("crontab", crontab, "--json", "--shadow", "--queue", "ops", "--prefix", "web1-", "--zone", "Europe/Berlin")
    plan = json.loads(out)
    assert code == 1 and plan["source"] == "crontab"
    assert [schedule["name"].rpartition("-")[0] for schedule in plan["schedules"]] == ["web1-backup", "web1-sweep"]
    assert all(schedule["spec"]["shadow"] and schedule["spec"]["job_template"]["queue"] == "ops" for schedule in plan["schedules"])
    assert plan["problems"][0]["place"] == "line 4" and plan["problems"][0]["remedy"]


def test_strict_exits_with_1_and_creates_nothing(call_import: Call, schedules: Schedules, crontab: Path) -> None:
    code, out, _ = call_import("crontab", crontab, "--strict", "--apply")
    assert code == 1 and not schedules.specs and "nothing was created because of --strict" in out
    crontab.write_text("CRON_TZ=UTC\n1 2 * * * x\n")
    assert call_import("crontab", crontab, "--strict", "--apply")[0] == 0 and schedules.specs


def test_nothing_is_stored_from_a_crontab_with_a_bad_line(call_import: Call, schedules: Schedules, crontab: Path) -> None:
    crontab.write_text("CRON_TZ=UTC\nexport DIR=/srv/shop\n1 2 * * * clean $DIR/cache\n")
    code, out, _ = call_import("crontab", crontab, "--apply")
    assert code == 1 and not schedules.specs and "nothing was created, because the other lines may depend on a bad one" in out
    crontab.write_text(CRONTAB)
    assert call_import("crontab", crontab, "--apply")[0] == 1 and len(schedules.specs) == 2


def test_apply_puts_each_schedule_and_twice_the_same(call_import: Call, node: ScriptedNode, schedules: Schedules, crontab: Path) -> None:
    crontab.write_text(CRONTAB.replace("@reboot", "#"))
    planned = json.loads(call_import("crontab", crontab, "--json")[1])["schedules"]
    code, out, _ = call_import("crontab", crontab, "--apply", "--shadow")
    assert code == 0 and f"2 schedules stored at {node.url} in shadow mode" in out
    assert schedules.specs == {schedule["name"]: with_record({**schedule["spec"], "shadow": True}) for schedule in planned}
    code, out, _ = call_import("crontab", crontab, "--apply", "--json")
    assert json.loads(out)["applied"] == [{"name": schedule["name"], "version": 1} for schedule in planned]
    assert schedules.specs == {schedule["name"]: with_record({**schedule["spec"], "shadow": False}) for schedule in planned}
    code, out, err = call_import("crontab", crontab, "--apply")
    assert code == 0 and "stop the old scheduler" in out, err


def test_an_incomplete_import_fails_and_does_not_say_to_stop_the_old_scheduler(
    call_import: Call, schedules: Schedules, crontab: Path
) -> None:
    code, out, _ = call_import("crontab", crontab, "--apply")
    assert (code, len(schedules.specs)) == (1, 2)
    assert "the import is incomplete" in out and "stop the old scheduler" not in out


def test_refusals_are_told_with_exit_code_1(call_import: Call, schedules: Schedules, crontab: Path) -> None:
    name = json.loads(call_import("crontab", crontab, "--json")[1])["schedules"][0]["name"]
    refused = schedules.refuses[name] = problem("invalid-schedule", 400, "no such thing")
    code, out, _ = call_import("crontab", crontab, "--apply")
    assert code == 1 and f"rejected: {name}: no such thing" in out and "1 schedule stored" in out
    code, out, _ = call_import("crontab", crontab, "--apply", "--json")
    assert code == 1 and json.loads(out)["refused"] == [{"name": name, "problem": refused | {"title": "Invalid schedule"}}]


@pytest.mark.slow
def test_a_node_that_goes_away_ends_it_with_exit_code_5(call_import: Call, schedules: Schedules, crontab: Path) -> None:
    crontab.write_text("CRON_TZ=UTC\n" + "".join(f"1 2 * * * x{number}\n" for number in range(100)))
    names = [schedule["name"] for schedule in json.loads(call_import("crontab", crontab, "--json")[1])["schedules"]]
    schedules.refuses = {name: problem("unavailable", 503, "no quorum") for name in names[20:]}
    code, _, err = call_import("crontab", crontab, "--apply")
    assert code == 5 and f"{len(schedules.specs)} schedules stored, then: Unavailable: no quorum" in err and "repeat the command" in err
    assert set(schedules.specs) <= set(names[:20]) and schedules.specs


def test_the_other_sources(call_import: Call, tmp_path: Path) -> None:
    beat = tmp_path / "beat.json"
    beat.write_text('{"beat_schedule": {"a": {"task": "t", "schedule": {"crontab": {"minute": 7}}}}}')
    assert json.loads(call_import("celery-beat", beat, "--json")[1])["schedules"][0]["spec"]["cron"] == "7 * * * *"
    rules = tmp_path / "rules.json"
    rules.write_text('{"Rules": [{"Name": "a", "ScheduleExpression": "rate(1 hour)", "State": "ENABLED"}]}')
    assert "every 3600 s" in call_import("eventbridge", rules)[1]
    jobs = tmp_path / "jobs.yaml"
    containers = "{spec: {template: {spec: {containers: [{image: x}]}}}}"
    jobs.write_text(f"kind: CronJob\nmetadata: {{name: a}}\nspec:\n  schedule: 7 * * * *\n  jobTemplate: {containers}\n")
    assert "7 * * * *" in call_import("k8s-cronjob", jobs, "--zone", "UTC")[1]


def test_a_path_of_the_system_is_read_with_users(call_import: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "cron.d"
    folder.mkdir()
    file = folder / "backup"
    file.write_text("CRON_TZ=UTC\n1 2 * * * ada /bin/x\n")
    assert json.loads(call_import("crontab", file, "--json")[1])["schedules"][0]["spec"]["job_template"]["payload"]["user"] == "ada"
    monkeypatch.chdir(folder)
    assert json.loads(call_import("crontab", "backup", "--json")[1])["schedules"][0]["spec"]["job_template"]["payload"]["user"] == "ada"
    found = json.loads(call_import("crontab", file, "--json", "--user-format")[1])["schedules"][0]["spec"]["job_template"]["payload"]
    assert found == {"command": "ada /bin/x"}


@pytest.mark.parametrize(
    ("arguments", "code", "what"),
    [
        (("crontab", "-", "--apply", "--prune"), 2, "--prune needs --source with a pipe"),
        (("crontab", "{tmp}/none"), 2, "none: No such file"),
        (("k8s-cronjob", "{tmp}/latin1"), 2, "line 1: byte 0xE9 is not UTF-8"),
        (("eventbridge", "{tmp}/broken"), 2, "line 1, column 2: not JSON"),
        (("crontab", "{tmp}/broken", "--zone", "Mars"), 2, "time zone 'Mars' is not in the IANA database"),
        (("crontab", "{tmp}/broken", "--queue", "a b"), 2, "'a b' is not a valid name"),
        (("crontab", "{tmp}/broken", "--prefix", "-"), 2, "'-' is not a valid name"),
        (("crontab", "{tmp}/broken", "--prefix", "a" * 65), 2, "65 characters; the limit is 64"),
        (("diff", "--log", "{tmp}/log", "{tmp}/broken"), 2, "broken: line 1, column 2: not JSON"),
        (("diff", "--log", "{tmp}/broken", "{tmp}/plan"), 2, "broken: line 1, column 2: not JSON"),
        (("diff", "--log", "{tmp}/log", "{tmp}/plan"), 2, "contains no runs; give --from and --to"),
        (("diff", "--log", "{tmp}/log", "--from", "soon", "{tmp}/plan"), 2, "--from 'soon' is not a timestamp"),
        (
            ("diff", "--log", "{tmp}/log", "--from", "2026-11-01T00:00:00Z", "--to", "2026-11-01T00:00:00Z", "{tmp}/plan"),
            2,
            "--from must be before --to",
        ),
    ],
)
def test_what_is_wrong_is_told(call_import: Call, tmp_path: Path, arguments: tuple[str, ...], code: int, what: str) -> None:
    (tmp_path / "latin1").write_bytes(b"\xe9")
    (tmp_path / "broken").write_text("{")
    (tmp_path / "log").write_text("name,time\n")
    (tmp_path / "plan").write_text('{"schedules": []}')
    found, _, err = call_import(*(argument.replace("{tmp}", str(tmp_path)) for argument in arguments))
    assert found == code and what in " ".join(err.split())


def test_diff_compares_a_plan_with_a_log(call_import: Call, crontab: Path, tmp_path: Path) -> None:
    plan, log = tmp_path / "plan.json", tmp_path / "syslog"
    plan.write_text(call_import("crontab", crontab, "--json")[1])
    lines = [f"Nov  5 03:{minute}0:01 h CRON[1]: (ada) CMD (/bin/sweep)" for minute in range(6)]
    log.write_text("\n".join([*lines, "Nov  5 03:30:01 h CRON[1]: (ada) CMD (/bin/backup)"]))
    assert call_import("diff", "--log", log, plan)[:2][0] == 0
    log.write_text("\n".join([*lines[:2], *lines[3:], "Nov  5 03:31:01 h CRON[1]: (ada) CMD (/bin/other)"]))
    code, out, _ = call_import("diff", "--log", log, plan)
    assert code == 1 and "2026-11-05T03:20:00Z" in out and "not in the plan: /bin/other (1 run)" in out
    assert "2 planned runs are missing from the log, and 0 logged runs were not planned" in out
    code, out, _ = call_import("diff", "--log", log, "--json", plan)
    found = json.loads(out)
    assert (code, found["agrees"], found["from"], found["to"]) == (1, False, "2026-11-05T03:00:00Z", "2026-11-05T03:50:01.001Z")
    assert [(one["matched"], one["missing"]) for one in found["schedules"]] == [
        (0, ["2026-11-05T03:30:00Z"]),
        (5, ["2026-11-05T03:20:00Z"]),
    ]


def test_diff_can_take_what_a_node_recorded(call_import: Call, node: ScriptedNode, crontab: Path, tmp_path: Path) -> None:
    """Stretches of several pages, a run that has a job, and the next one, which has not come yet."""
    plan, log = tmp_path / "plan.json", tmp_path / "log.csv"
    plan.write_text(call_import("crontab", crontab, "--json")[1])
    names = [schedule["name"] for schedule in json.loads(plan.read_text())["schedules"]]
    log.write_text("name,time\n" + "".join(f"/bin/sweep,2026-11-05T03:{minute}0:02Z\n" for minute in range(6)))

    def answer(name: str, *pages: dict[str, Any]) -> None:
        def page(path: str) -> dict[str, Any]:
            index = int(dict(parse_qsl(urlsplit(path).query)).get("cursor", 0))
            return {"jobs": [], **pages[index], "next_cursor": str(index + 1) if index + 1 < len(pages) else None}

        node.answers["GET", f"/v1/schedules/{name}/runs"] = (200, page)

    def job(at: str, status: str) -> dict[str, Any]:
        return {"job_id": "job_1", "queue": "cron", "status": status, "fire_at": at, "scheduled_for": at}

    def skipped(first: str, last: str, count: int, reason: str = "shadow") -> dict[str, Any]:
        return {"from": f"2026-11-05T{first}:00Z", "to": f"2026-11-05T{last}:00Z", "count": count, "reason": reason}

    answer(names[0], {"skipped": []})
    answer(
        names[1],
        {
            "jobs": [job("2026-11-05T03:50:00Z", "SCHEDULED"), job("2026-11-05T03:40:00Z", "SUCCEEDED")],
            "skipped": [skipped("03:20", "03:20", 1)],
        },
        {"skipped": [skipped("02:50", "03:10", 3), skipped("01:00", "02:00", 7, "missed")]},
    )
    code, out, _ = call_import("diff", "--log", log, "--recorded", "--json", plan)
    backup, sweep = json.loads(out)["schedules"]
    assert code == 1 and backup["missing"] == []
    assert (sweep["matched"], sweep["missing"]) == (4, []) and sweep["extra"] == ["2026-11-05T03:30:02Z", "2026-11-05T03:50:02Z"]
    answer(names[1], {"skipped": [skipped("03:00", "03:50", 5)]})
    code, _, err = call_import("diff", "--log", log, "--recorded", plan)
    assert code == 2 and "the node recorded 5 runs" in err and "but the plan has 6;" in err


def test_runs_are_told_without_what_they_share() -> None:
    def told(*times: str) -> str:
        return next_runs_text([parse_instant(time) for time in times])

    assert told("2026-12-31T23:30:00Z", "2027-01-01T00:30:00Z", "2027-01-02T00:30:00Z") == "2026-12-31 23:30, 2027-01-01 00:30, 01-02 00:30"
    assert told("2026-12-31T23:30:00.250Z", "2026-12-31T23:31:00Z") == "2026-12-31 23:30:00.250, 23:31:00"
    assert told() == ""


def test_the_example_of_the_page_is_what_is_printed(call_import: Call, tmp_path: Path) -> None:
    page = (Path(__file__).parents[3] / "docs/switch/importing.md").read_text(encoding="utf-8")
    crontab = page.partition("```crontab\n")[2].partition("```")[0]
    file = tmp_path / "shop.cron"
    file.write_text(crontab)
    printed = "\n".join(line.rstrip() for line in call_import("crontab", file)[1].splitlines())
    assert printed == page.partition("```text\n")[2].partition("\n```")[0]


def test_the_json_of_the_page_is_a_beat_schedule(call_import: Call, tmp_path: Path) -> None:
    page = (Path(__file__).parents[3] / "docs/switch/importing.md").read_text(encoding="utf-8")
    file = tmp_path / "beat.json"
    file.write_text(page.partition("```json\n")[2].partition("```")[0])
    assert [schedule["spec"].get("cron") for schedule in json.loads(call_import("celery-beat", file, "--json")[1])["schedules"]] == [
        "30 7 * * MON",
        None,
    ]
