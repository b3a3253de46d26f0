"""A Celery module is read in order, with its settings, and what cannot be followed is a problem with its line."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

import pytest

from tests.support.imports_reference import only, refusal, the_settings
from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers import ImportPlan, read_celery_beat

REPORT = '{"report": {"task": "shop.report", "schedule": crontab(hour=7, minute=30)}}'
TWO = 'beat_schedule = {"a": {"task": "t", "schedule": 10}, "b": {"task": "t", "schedule": 20}}\n'
NEW = '{"task": "t", "schedule": 30}'
FACTORY = f"""\
def create_app():
    app = Flask(__name__)
    app.config.from_mapping(CELERY=dict(timezone="Asia/Tokyo", beat_schedule={REPORT}))
    app.config.from_prefixed_env()
    celery_init_app(app)
    return app
def celery_init_app(app):
    celery = Celery(app.name)
    celery.config_from_object(app.config["CELERY"])
"""


def read(text: str, **settings: Any) -> ImportPlan:
    return read_celery_beat(text, the_settings(**settings))


def intervals(plan: ImportPlan) -> dict[str, float | None]:
    return {schedule.name: schedule.every_s for schedule in plan.schedules}


@pytest.mark.parametrize(
    "text",
    [
        f'TIME_ZONE = "Asia/Tokyo"\nCELERY_BEAT_SCHEDULE = {REPORT}',
        f'TIME_ZONE = "UTC"\nCELERY_TIMEZONE = "Asia/Tokyo"\nCELERY_BEAT_SCHEDULE = {REPORT}',
        f'from datetime import timezone\nTIME_ZONE = "Asia/Tokyo"\nCELERYBEAT_SCHEDULE = {REPORT}',
        f'app.conf.timezone = "Asia/Tokyo"\napp.conf.beat_schedule = {REPORT}\ndef greet():\n    timezone = "America/Chicago"',
        f'app.conf.timezone = ZoneInfo("Asia/Tokyo")\napp.conf.beat_schedule = {REPORT}\nuser.timezone = timezone = "America/Chicago"',
        f'app = Celery(timezone="Asia/Tokyo", beat_schedule={REPORT})',
        f'CELERY = {{"timezone": "Asia/Tokyo", "beat_schedule": {REPORT}}}',
        f'app.config["CELERY_TIMEZONE"] = "Asia/Tokyo"\napp.config["CELERYBEAT_SCHEDULE"] = {REPORT}',
        f'class Config:\n    timezone = "Asia/Tokyo"\n    beat_schedule = {REPORT}\napp.config_from_object(Config)',
        FACTORY,
    ],
)
def test_the_schedule_and_its_zone_are_found_in_each_kind_of_configuration(text: str) -> None:
    schedule = only(read(text))
    assert (schedule.cron, schedule.time_zone) == ("30 7 * * *", "Asia/Tokyo")


@pytest.mark.parametrize(
    ("setting", "note"),
    [("app.conf.enable_utc = False", "the machine's time zone"), ('app.config_from_object("django.conf:settings")', "set elsewhere")],
)
def test_a_zone_that_is_set_elsewhere_is_noted(setting: str, note: str) -> None:
    text = f"{setting}\napp.conf.beat_schedule = {REPORT}"
    assert any(one.place == "line 1" and note in one.what for one in read(text).notes)
    assert only(read(text, zone="Asia/Tokyo")).time_zone == "Asia/Tokyo"


@pytest.mark.parametrize("setting", ['timezone = os.getenv("TZ", "UTC")', 'if abroad: timezone = "Europe/Paris"'])
def test_a_computed_zone_must_be_given(setting: str) -> None:
    text = f"{setting}\nbeat_schedule = {REPORT}"
    assert "the time zone is unknown (timezone, line 1" in refusal(read(text))
    assert only(read(text, zone="Asia/Tokyo")).time_zone == "Asia/Tokyo"


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (f'beat_schedule |= {{"c": {NEW}}}', {"a": 10, "b": 20, "c": 30}),
        (f"beat_schedule.update(c={NEW})", {"a": 10, "b": 20, "c": 30}),
        (f'beat_schedule = {{**beat_schedule, "a": {NEW}}}', {"a": 30, "b": 20}),
        (f'beat_schedule.setdefault("a", {NEW}); beat_schedule.setdefault("c", {NEW})', {"a": 10, "b": 20, "c": 30}),
        ('beat_schedule.pop("a")', {"b": 20}),
        ('alias = beat_schedule; del alias["a"]', {"b": 20}),
        ('other = beat_schedule.copy(); del other["a"]', {"a": 10, "b": 20}),
        ("beat_schedule.clear()", {}),
        (f'beat_schedule = {{"c": {{"task": "t", "schedule": 5}}, "c": {NEW}}}', {"c": 30}),
        ('beat_schedule["a"]["schedule"] = 30', {"a": 30, "b": 20}),
        ('for entry in beat_schedule.values(): entry["schedule"] *= 2', {"a": 20, "b": 40}),
        (f'for n in range(2): beat_schedule[f"c{{n}}"] = {NEW}', {"a": 10, "b": 20, "c0": 30, "c1": 30}),
        (f'def add(name, entry={NEW}): beat_schedule[name] = entry\nadd("c")', {"a": 10, "b": 20, "c": 30}),
        ("print(beat_schedule)\ndef other(beat_schedule): beat_schedule.clear()", {"a": 10, "b": 20}),
    ],
)
def test_later_statements_are_followed(statement: str, expected: dict[str, int]) -> None:
    plan = read(TWO + statement)
    assert (intervals(plan), plan.problems) == (expected, ())


@pytest.mark.parametrize(
    ("statement", "planned", "names"),
    [
        (f'if DEBUG: beat_schedule["c"] = {NEW}', "ab", {"c"}),
        ('if DEBUG: beat_schedule.pop("a")', "b", {"a"}),
        ('DEBUG and beat_schedule.pop("a")', "b", {"a"}),
        ('if DEBUG: beat_schedule["a"]["schedule"] = 1', "b", {"a"}),
        ('try: del beat_schedule["a"]\nexcept KeyError: pass', "b", {"a"}),
        (f'def setup(): beat_schedule["c"] = {NEW}', "ab", {"c"}),
        ('tweak(beat_schedule["a"])', "b", {"a"}),
        ("beat_schedule.update(more())", "ab", None),
        (f"for name in names: beat_schedule[name] = {NEW}", "ab", None),
        ("beat_schedule.pop(name)", "", None),
        ("tweak(beat_schedule)", "", None),
        ('for entry in sorted(beat_schedule.values()): entry["schedule"] = 1', "", {"a", "b"}),
        ("if DEBUG: beat_schedule = {}", "", None),
        ("beat_schedule = {k: v for k, v in beat_schedule.items() if k}", "", None),
    ],
)
def test_a_change_that_cannot_be_followed_is_a_problem_with_its_line(statement: str, planned: str, names: set[str] | None) -> None:
    """`names` are the schedules that `--prune` must keep. None means that it must keep all."""
    plan = read(TWO + statement)
    assert "".join(intervals(plan)) == planned
    assert plan.problems and all("line 2" in str(problem) for problem in plan.problems)
    assert (None if plan.unidentified else {name for problem in plan.problems for name in problem.names}) == names


@pytest.mark.parametrize(
    ("text", "what"),
    [
        (f"class Dev:\n    beat_schedule = {{}}\nclass Prod:\n    beat_schedule = {REPORT}", "several configurations"),
        (f"if x:\n    CELERY = {{'beat_schedule': {REPORT}}}", "under the condition on line 1"),
        ("from config import beat_schedule\napp.conf.beat_schedule = beat_schedule", "imported from config"),
        (f"app = make_app(beat_schedule={REPORT})", "passed to make_app"),
        (f"a = Celery()\nb = Celery()\na.conf.beat_schedule = {REPORT}", "several Celery apps"),
        ("a = []\na.append(a)\nbeat_schedule = {'a': {'task': 't', 'schedule': 9, 'args': a}}", "contains itself"),
    ],
)
def test_an_uncertain_schedule_is_not_planned(text: str, what: str) -> None:
    assert what in refusal(read(text))


def test_the_work_on_a_module_is_limited() -> None:
    with pytest.raises(InvalidRequest, match=r"line 3: following the code takes more than 1,000,000 steps"):
        read("for a in range(9999):\n  for b in range(9999):\n    range(99999)")


@pytest.mark.parametrize(
    "routes", ['{"shop.report": {"queue": "slow"}}', '{"shop.r*": "slow"}', '([("x.*", {"queue": "x"}), ("*.report", {"queue": "slow"})],)']
)
def test_routes_and_the_general_time_limit_are_applied(routes: str) -> None:
    plan = read(
        f'task_default_queue = "main"\ntask_routes = {routes}\ntask_time_limit = 900\nbeat_schedule = {{'
        '"report": {"task": "shop.report", "schedule": 3600}, "sweep": {"task": "shop.sweep", "schedule": 300},'
        '"own": {"task": "shop.report", "schedule": 60, "options": {"queue": "own", "time_limit": 5}}}'
    )
    found = [(schedule.job_template["queue"], schedule.job_template["timeout_s"]) for schedule in plan.schedules]
    assert found == [("slow", 900), ("main", 900), ("own", 5)]


@pytest.mark.parametrize(
    "setting", ["task_routes = (route,)", "task_time_limit = settings.limit", "task_default_queue = name()", "task_annotations = {'*': {}}"]
)
def test_a_setting_that_is_not_applied_is_named(setting: str) -> None:
    assert any(str(note).startswith(f"line 1: {setting.split()[0]} is not applied") for note in read(f"{setting}\n{TWO}").notes)


@pytest.mark.parametrize("value", ["timedelta(days=30)", "{1, 2}", "crontab()", "datetime(2026, 1, 1)", "{1: 2}", "b'x'"])
def test_an_argument_that_json_cannot_represent_is_a_problem_of_its_entry(value: str) -> None:
    plan = read(f'{TWO}beat_schedule["a"]["kwargs"] = {{"older_than": {value}}}')
    assert (intervals(plan), [problem.names for problem in plan.problems]) == ({"b": 20}, [("a",)])


def test_numbers_in_a_dump_pass_exactly_and_a_bad_row_keeps_its_name() -> None:
    task = {"task": "t", "interval": 1}
    rows = [
        {"model": "django_celery_beat.intervalschedule", "pk": 1, "fields": {"every": 5, "period": "minutes"}},
        {"model": "django_celery_beat.periodictask", "fields": {**task, "name": "a", "args": "[0.10000000000000000001]"}},
        {"model": "django_celery_beat.periodictask", "fields": {**task, "name": "b", "kwargs": '{"x": 1, "x": 2}'}},
    ]
    plan = read(json.dumps(rows))
    assert plan.schedules[0].job_template["payload"]["args"] == [Decimal("0.10000000000000000001")]
    assert [problem.names for problem in plan.problems] == [("b",)]


def test_a_computed_queue_is_settled_by_the_queue_option() -> None:
    text = 'beat_schedule = {"a": {"task": "t", "schedule": 10, "options": {"queue": os.getenv("QUEUE"), "expires": 5}}}'
    template = only(read(text, queue="periodic")).job_template
    assert (template["queue"], template["start_deadline_s"]) == ("periodic", 5)
    assert "--queue" in refusal(read(text))
    assert "--queue" not in refusal(read(text.replace("5", "lifetime()"), queue="periodic"))
