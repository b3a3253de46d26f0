"""Every entry of a source is planned as it was meant, skipped with a reason, or a problem."""

from __future__ import annotations

import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from tests.harness.commands import Call
from tests.support.imports_reference import NOW_MS, ZONES, only, refusal, the_settings
from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers import ImportPlan, ScheduleToImport, read_crontab, read_kubernetes, read_log
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder

# The collector


def a_schedule(payload: Any) -> ScheduleToImport:
    return ScheduleToImport(
        name="a", place="line 1", source="", source_name="a", every_s=60, job_template={"queue": "q", "payload": payload}
    )


def test_an_entry_that_a_reader_forgets_is_a_problem() -> None:
    collector = ImportPlanBuilder("crontab", the_settings())
    with collector.entry("line 1"):
        collector.add(a_schedule(Decimal("1.10")))
    with collector.entry("line 2"):
        collector.skip("line 2", "not recurring")
    with collector.entry("line 3"):
        collector.identify("c")
        raise ImportEntryRejected("a typo", "correct it")
    with collector.entry("line 4"):
        collector.note("line 4", "a note does not account for an entry")
    plan = collector.plan()
    assert (len(plan.schedules), plan.skipped) == (1, 1)
    assert [(problem.place, problem.names) for problem in plan.problems] == [("line 3", ("c",)), ("line 4", ())]
    assert plan.unidentified == plan.problems[1:]


def test_a_payload_that_is_not_json_is_a_problem_of_its_entry() -> None:
    collector = ImportPlanBuilder("crontab", the_settings())
    with collector.entry("line 1"):
        collector.add(a_schedule({1, 2}))
    assert "a value that JSON cannot represent" in refusal(collector.plan())
    assert collector.plan().problems[0].names == ("a",)


# Crontabs


def crontab(text: str, **options: Any) -> ImportPlan:
    return read_crontab(text, the_settings(), **options)


@pytest.mark.parametrize(
    ("time", "when", "zone"),
    [
        ("0 15 3 * * * *", "15 3 * * *", "UTC"),
        ("0 30 9 * * MON-FRI", "30 9 * * MON-FRI", "UTC"),
        ("5 22-2 ? NOV-FEB *", "5 22,23,0-2 * 11,12,1,2 *", "UTC"),
        ("CRON_TZ=Asia/Tokyo 5 9 * * *", "5 9 * * *", "Asia/Tokyo"),
        ("TZ=Asia/Tokyo @daily", "@daily", "Asia/Tokyo"),
        ("@every 1h30m", "every 5400 s", "UTC"),
    ],
)
def test_a_time_of_another_dialect_is_translated(time: str, when: str, zone: str) -> None:
    first, second = crontab(f"{time} /opt/shop/backup\n1 2 * * * 7z a\n").schedules
    assert (first.when, first.time_zone, first.job_template["payload"]) == (when, zone, {"command": "/opt/shop/backup"})
    assert (second.time_zone, second.source_name) == ("UTC", "7z a")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("0 15 3 * * * /bin/x", "(the first field) and write '15 3 * * *'; if it is from supercronic, drop the year"),
        ("*/10 * * * * * * /bin/x", "this loses the seconds '*/10'"),
        ("0 15 3 * * * 2030 /bin/x", "use start_at and end_at for the year '2030'"),
        ("0 30 9 * * mon /bin/x", "cron would run 'mon' as a command"),
        ("@daily * * /bin/x", "followed by the time field '*'"),
        ("0 9 * * 1, 3 /bin/x", "a list must not contain spaces"),
        ("0 9 * * /bin/x --all", "has 4 of five time fields"),
        ("0\u00a09 * * * /bin/x y", "U+00A0"),
        ("${SCHEDULE} /bin/x", "placeholder ${SCHEDULE}"),
        ("export A=b", "has no export"),
        ("A=b 0 9 * * * /bin/x", "reads this whole line as the value of A"),
        ("# backup\r5 3 * * * /bin/x", "carriage return"),
        ("5 3 * * * /bin/t\udce4glich", "byte 0xE4 is not UTF-8"),
        ("@every 1h30 /bin/x", "did you mean 1h30m?"),
    ],
)
def test_a_line_that_is_only_partly_understood_is_a_problem(line: str, cause: str) -> None:
    description = refusal(crontab(f"\n{line}\n"))
    assert description.startswith("line 2: ") and cause in description, description


def test_a_crontab_without_a_zone_is_a_problem() -> None:
    assert "--zone" in refusal(read_crontab("5 3 * * * /bin/x\n", the_settings(zone=None)))


def test_a_bare_percent_sign_gets_a_warning() -> None:
    schedule = only(crontab("5 3 * * * pg_dump shop > /backups/shop-$(date +%F).sql\n"))
    assert schedule.source_name == "pg_dump shop > /backups/shop-$(date +"
    assert "an unescaped % ends the command" in schedule.warnings[0]
    assert not only(crontab("5 3 * * * date +\\%F\n")).warnings


@pytest.mark.parametrize(
    ("path", "text", "users"),
    [
        ("/srv/project/etc/crontab", "@daily ./manage.py clearsessions\n5 3 * * * python manage.py backup\n", [None, None]),
        ("/srv/project/cron.d/shop", "5 3 * * * python manage.py backup\n", [None]),
        ("/srv/crontab", "# m h dom mon dow user command\n5 3 * * * php artisan\n", [None]),
        ("/srv/project/etc/crontab", "5 3 * * * deploy /bin/x\n6 3 * * * mon /bin/y\n", ["deploy", "mon"]),
        ("/etc/crontab", "5 3 * * * python manage.py\n", ["python"]),
    ],
)
def test_only_crons_own_paths_decide_that_there_are_users(path: str, text: str, users: list[str | None]) -> None:
    assert [schedule.job_template["payload"].get("user") for schedule in crontab(text, path=path).schedules] == users


@pytest.mark.parametrize("data", [b"# t\xe4gliche Sicherung\n5 3 * * * /opt/shop/backup\n", b"# Jobs\r5 3 * * * /opt/shop/backup\r"])
def test_a_stray_byte_in_a_comment_and_cr_line_ends_lose_nothing(call_import: Call, tmp_path: Path, data: bytes) -> None:
    (tmp_path / "crontab").write_bytes(data)
    code, out, _ = call_import("crontab", tmp_path / "crontab", "--json", "--zone", "UTC")
    assert code == 0 and [schedule["spec"]["cron"] for schedule in json.loads(out)["schedules"]] == ["5 3 * * *"]


# CronJobs

CRONJOB = """\
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
spec:
  schedule: "5 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          containers:
          - image: shop:1
"""


def cronjobs(text: str) -> ImportPlan:
    return read_kubernetes(text, the_settings())


def an_object(name: str, **more: Any) -> dict[str, Any]:
    pod = {"containers": [{"image": "shop:1", "args": ["🌙"]}]}
    return {"metadata": {"name": name}, "spec": {"schedule": "5 3 * * *", "jobTemplate": {"spec": {"template": {"spec": pod}}}}, **more}


def template(cronjob: str) -> str:
    return "kind: Template\nparameters: [{name: TAG}]\nobjects:\n- " + cronjob.replace("\n", "\n  ")


@pytest.mark.parametrize(
    "text",
    [
        json.dumps({"kind": "CronJobList", "items": [an_object("a"), an_object("b")]}),
        json.dumps([an_object(name, kind="CronJob") for name in "ab"]),
        "\n".join(json.dumps(an_object(name, kind="CronJob"), indent="\t") for name in "ab"),
    ],
    ids=["list of the API", "array", "one after another"],
)
def test_json_is_read_as_json(text: str) -> None:
    plan = cronjobs(text)
    assert [(schedule.name, schedule.job_template["payload"]["args"]) for schedule in plan.schedules] == [("a", ["🌙"]), ("b", ["🌙"])]


def test_yaml_is_read_by_the_rules_of_kubernetes() -> None:
    text = CRONJOB.replace("  name: backup\n", "  name: backup\n  labels: {a: 1.10, b: 0123, c: true, a: 1.10}\n")
    text = text.replace("  jobTemplate:", "  suspend: yes\n  jobTemplate:") + "            command:\n"
    schedule = only(cronjobs(text + "".join(f"            - {word}\n" for word in ("=", "12:30", "2026-02-31"))))
    assert schedule.job_template["payload"]["command"] == ["=", "12:30", "2026-02-31"] and schedule.paused
    assert schedule.job_template["labels"] == {"cronjob": "backup", "a": "1.10", "b": "0123", "c": "true"}


def test_a_cronjob_in_an_openshift_template_is_read() -> None:
    assert only(cronjobs(template(CRONJOB))).cron == "5 3 * * *"


def test_a_repeated_key_in_another_kind_of_object_does_no_harm() -> None:
    plan = cronjobs(f"kind: Service\nspec: {{a: 1, a: 2}}\n---\n{CRONJOB}")
    assert only(plan).name == "backup" and plan.skipped == 1


@pytest.mark.parametrize(
    ("text", "cause", "names"),
    [
        (CRONJOB + CRONJOB.replace("backup", "report"), "and again on line 15; separate manifests with a line of ---", ()),
        (CRONJOB + "kind: Service\n", "separate manifests with a line of ---", ()),
        (CRONJOB + '  schedule: "6 3 * * *"\n', "'schedule' appears twice, first on line 6 and again on line 13", ("backup",)),
        (CRONJOB + "  timezone: Asia/Tokyo\n", "spec.timezone (line 13) is not a known field here; did you mean timeZone?", ("backup",)),
        (CRONJOB.replace("5 3", "5 24"), "hour 24 is out of range", ("backup",)),
        (template(CRONJOB.replace("shop:1", "shop:${TAG}")), "${TAG}; process the template first", ("backup",)),
        (CRONJOB.replace("backup", '"{{ .Release.Name }}-backup"'), "helm template", ()),
        (CRONJOB.replace("shop:1", '"shop:{{ .Values.tag }}"'), "helm template", ("backup",)),
        (CRONJOB.replace("CronJob", "CronWorkflow"), "kind 'CronWorkflow' has a schedule", ()),
        (json.dumps({"kind": "list", "items": [an_object("a")]}), "kind 'list' has a schedule", ()),
        ("cronjob:\n  schedule: 5 3 * * *\n", "it has no kind", ()),
    ],
    ids=lambda value: value[-30:] if isinstance(value, str) else None,
)
def test_a_cronjob_that_is_only_partly_understood_is_a_problem(text: str, cause: str, names: tuple[str, ...]) -> None:
    plan = cronjobs(text)
    assert cause in refusal(plan)
    assert plan.problems[0].names == names


def test_a_document_without_a_kind_or_a_schedule_is_skipped() -> None:
    plan = cronjobs(f"resources: [backup.yaml]\n---\n{CRONJOB}")
    assert only(plan).name == "backup" and plan.skipped == 1


def test_a_member_in_the_wrong_place_is_a_problem() -> None:
    assert "spec.backoffLimit (line 13) is not a known field" in refusal(cronjobs(CRONJOB + "  backoffLimit: 0\n"))


@pytest.mark.parametrize(
    ("text", "line"), [("{{- if .Values.enabled }}\n" + CRONJOB + "{{- end }}\n", 1), (CRONJOB.replace("backup", "{{ .Values.name }}"), 4)]
)
def test_a_helm_template_is_named_as_one(text: str, line: int) -> None:
    with pytest.raises(InvalidRequest, match=f"line {line}: this is a template.*`helm template CHART`"):
        cronjobs(text)


# Logs


def runs(text: str) -> list[tuple[str, int]]:
    return [(run.name, run.at_ms) for run in read_log(text, zone=ZONES.zone("UTC"), until_ms=NOW_MS)]


@pytest.mark.parametrize(
    "text",
    [
        "name;time\na, b;2026-11-05T09:00:00Z\n",
        "Name\tTime\na, b\t2026-11-05 09:00\n",
        'name,time\n   \n,\n"a, b", 2026-11-05T09:00:00Z\nname,time\n',
        "Runs of November;\n;\nname;time\na, b;1793869200\n",
        '[\n {"name": "a, b", "time": 1793869200}\n]',
    ],
)
def test_a_log_may_come_from_a_spreadsheet_or_jq(text: str) -> None:
    assert runs(text) == [("a, b", NOW_MS)]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("name,time\na,1793869200000\n", "line 2: .* milliseconds"),
        ("name,time\na,46331.375\n", "line 2: .* a spreadsheet's day number"),
        ("time,name\n1793869200,a, b\n", "line 2: found 3 columns"),
        ("\nNov  5 09:00:00 web1 CRON[8]: (root) CMD (t\udce4glich)\n", "line 2: byte 0xE4"),
    ],
)
def test_a_run_that_is_only_partly_understood_is_an_error(text: str, cause: str) -> None:
    with pytest.raises(InvalidRequest, match=cause):
        runs(text)


def test_a_stray_byte_in_another_programs_line_does_not_matter(call_import: Call, tmp_path: Path) -> None:
    (tmp_path / "plan").write_text(json.dumps(crontab("5 3 * * * /opt/shop/backup\n").document()))
    (tmp_path / "log").write_bytes(b"Nov  1 03:00:00 web1 kernel: Ger\xe4t\nNov  1 03:05:01 web1 CRON[8]: (root) CMD (/opt/shop/backup)\n")
    code, out, _ = call_import("diff", "--log", tmp_path / "log", tmp_path / "plan")
    assert code == 0 and "the plan matches the log" in out
