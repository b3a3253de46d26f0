"""Crontabs: what is read, what is refused, and names that stay the same."""

from __future__ import annotations

import subprocess
from datetime import date

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.node import open_test_node
from tests.harness.work import counting_lines
from tests.support.imports_reference import NOW_MS, only, ours, put, refusal, sunday_0, the_settings, theirs
from wheelsched.cron.importers import read_crontab
from wheelsched.cron.importers.crontab import command_slug, read_variable, split_percent
from wheelsched.cron.importers.fields import crontab as fields

DEBIAN = """\
# /etc/crontab: system-wide crontab
SHELL=/bin/sh
PATH=/usr/local/sbin:/usr/local/bin:/sbin:/bin:/usr/sbin:/usr/bin

# .---------------- minute (0 - 59)
# |  .------------- hour (0 - 23)
# *  *  *  *  * user-name command to be executed
17 *\t* * *\troot\tcd / && run-parts --report /etc/cron.hourly
25 6\t* * *\troot\ttest -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }
47 6\t* * 7\troot\ttest -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.weekly; }
#
"""


def test_a_debian_crontab_is_read_with_its_users_and_variables() -> None:
    plan = read_crontab(DEBIAN, the_settings())
    assert not plan.problems
    assert [(schedule.cron, schedule.place) for schedule in plan.schedules] == [
        ("17 * * * *", "line 8"),
        ("25 6 * * *", "line 9"),
        ("47 6 * * 7", "line 10"),
    ]
    first = plan.schedules[0]
    assert first.name.startswith("run-parts-cron.hourly-")
    assert first.spec() == {
        "cron": "17 * * * *",
        "time_zone": "UTC",
        "missed_runs": {"policy": "run_latest", "starting_deadline_s": 60},
        "job_template": {
            "queue": "cron",
            "payload": {"command": "cd / && run-parts --report /etc/cron.hourly", "user": "root", "variables": ["SHELL", "PATH"]},
            "retry": {"max_attempts": 1},
            "timeout_s": 3_153_600_000,
        },
    }
    assert any("read as a system crontab" in note.what for note in plan.notes)


@pytest.mark.parametrize(
    ("text", "user"),
    [
        ("0 5 * * * root /usr/bin/true\n0 6 * * * www-data /usr/bin/true\n", "root"),
        ("0 5 * * * root /usr/bin/true\n0 6 * * * /usr/bin/true\n", None),
        ("0 5 * * * php /srv/shop/run.php\n", None),
        ("# m h dom mon dow user command\n0 5 * * * backup /bin/x\n", "backup"),
        ("0 5 * * * root\n", None),
        ("*/5 * * * * ubuntu /usr/bin/python monitor.py\n", "ubuntu"),
        ("*/5 * * * * www-data php -f /var/www/nextcloud/cron.php\n", "www-data"),
    ],
)
def test_the_format_is_judged_from_the_text(text: str, user: str | None) -> None:
    assert read_crontab(text, the_settings()).schedules[0].job_template["payload"].get("user") == user


def test_a_file_that_may_be_meant_either_way_is_told_as_what_it_was_read() -> None:
    def description(text: str) -> list[str]:
        return [note.what for note in read_crontab(text, the_settings(zone="UTC")).notes]

    assert description("0 5 * * * backup /bin/dump\n") == ["read as a user's crontab: backup would be commands"]
    assert description("0 5 * * * root /bin/dump\n") == ["read as a system crontab, with a user before each command"]
    assert description("0 5 * * * /bin/dump\n0 6 * * * www-data php x\n") == ["read as a user's crontab: www-data would be commands"]
    assert description("0 5 * * * /bin/dump /srv\n") == description("0 5 * * * cd /srv && make\n") == []


async def test_a_restart_at_the_minute_does_not_cost_the_nightly_run_and_an_outage_is_not_caught_up() -> None:
    nightly = only(read_crontab("0 3 * * * /bin/backup\n", the_settings()))
    three_ms = nightly.next_runs_ms[0]
    async with open_test_node(serve=True, start_ms=NOW_MS) as node:
        await put(node, nightly)
        for down_s, runs in ((5, 1), (600, 0)):
            await node.advance(ms=three_ms - 1_000 - node.now_ms)
            await node.crash()
            node.clock.advance(ms=1_000 + down_s * 1_000)
            await node.open()
            assert len(await node.claim("cron", jobs_max=10)) == runs
            three_ms += 86_400_000


def test_the_format_can_be_said() -> None:
    line = "0 5 * * * root /usr/bin/true\n"
    assert only(read_crontab(line, the_settings(), system=False)).job_template["payload"] == {"command": "root /usr/bin/true"}
    assert only(read_crontab("0 5 * * * php x\n", the_settings(), system=True)).job_template["payload"]["user"] == "php"
    assert "no user and command" in refusal(read_crontab("0 5 * * * php\n", the_settings(), system=True))


def test_zones_apply_from_their_line_on() -> None:
    text = "1 5 * * * a\nCRON_TZ=Europe/Berlin\n2 5 * * * b\nTZ=Asia/Tokyo\n3 5 * * * c\nCRON_TZ=\nTZ=:Asia/Tokyo\n4 5 * * * d\n"
    plan = read_crontab(text, the_settings(zone="America/New_York"))
    assert [schedule.time_zone for schedule in plan.schedules] == ["America/New_York", "Europe/Berlin", "Europe/Berlin", "America/New_York"]
    assert plan.schedules[2].job_template["payload"]["variables"] == ["TZ"]
    assert not any("is assumed" in note.what for note in plan.notes)


def test_a_zone_that_is_none_is_told_at_each_line_it_spoils() -> None:
    plan = read_crontab("CRON_TZ=Europe/Berln\n0 5 * * * a\n", the_settings())
    description = refusal(plan)
    assert description.startswith("line 2: ") and "Europe/Berln" in description and "did you mean Europe/Berlin?" in description


@pytest.mark.parametrize(
    ("written", "name", "value"),
    [("A=b c", "A", "b c"), ('A = "b c"  ', "A", "b c"), ("'A B'= 'b' ", "A B", "b"), ("A=", "A", ""), ('A=b"c', "A", 'b"c')],
)
def test_variables_are_kept_for_the_command(written: str, name: str, value: str) -> None:
    assert read_variable(written.strip()) == (name, value)
    assert only(read_crontab(f"{written}\n1 2 * * * x\n", the_settings())).job_template["payload"]["variables"] == [name]


@pytest.mark.parametrize("line", ["PW=hunter2", 'PW="hunter2', "PW='hunter2' # why", 'PW="hunter2"x"', "export PW=hunter2"])
def test_a_plan_has_no_values_and_its_command_fails_without_a_variable(line):
    plan = read_crontab(f"{line}\n1 2 * * * echo [$PW]\n", the_settings())
    assert "hunter2" not in repr(plan)
    assert [problem.place for problem in plan.problems] == ["line 1"] * (line != "PW=hunter2")
    command = ["/bin/sh", "-c", plan.schedules[0].job_template["payload"]["command"]]
    without, given = (subprocess.run(command, env=env, capture_output=True, text=True) for env in ({}, {"PW": "x"}))
    assert without.returncode and "PW" in without.stderr and not without.stdout
    assert (given.returncode, given.stdout) == (0, "[x]\n")


def test_a_command_for_another_kind_of_shell_is_unchanged():
    schedule = only(read_crontab("SHELL=/bin/tcsh\nA=1\n1 2 * * * x\n", the_settings()))
    assert schedule.job_template["payload"] == {"command": "x", "variables": ["SHELL", "A"]}


@pytest.mark.parametrize(("table", "name"), [(table, name) for table in fields.TABLES for name in table.by_name])
def test_each_field_is_handled_as_its_table_says(table, name):
    texts = {"CRON_TZ": "CRON_TZ=Asia/Tokyo\n1 2 3 4 5 x", "@every": "@every 1h x", "~": "~ 2 3 4 5 x", "-": "-1 2 3 4 5 x"}
    for index, field in enumerate(("minute", "hour", "day", "month", "weekday")):
        texts[field] = "1 2 3 4 5 x".replace(str(index + 1), "6")
    usual = {fields.VARIABLES: f"{name}=5\n1 2 3 4 5 x", fields.TIMES: f"{name} x", fields.FLAGS: f"1 2 3 4 5 {name} x"}[table]
    plain, plan = (read_crontab(text, the_settings(zone="UTC")) for text in ("1 2 3 4 5 x", texts.get(name, usual)))
    if plan.problems:
        handling = "problem"
    else:
        before, after = (only(each).spec() | {"job_template": None} for each in (plain, plan))
        handling = "ignored" if before == after else "translated"
    assert handling == table.by_name[name].handling


def test_a_line_that_is_disabled_by_its_date_is_skipped():
    plan = read_crontab("0 0 31 2 * x\n0 0 30 Feb * y\n0 0 31 2 MON z\n", the_settings())
    assert (only(plan).source_name, plan.skipped) == ("z", 2)


@pytest.mark.slow
def test_the_work_grows_linearly_with_the_lines():
    def work(count):
        text = "".join(f"DB={number}\n{number % 60} 3 * * * dump\n" for number in range(count))
        with counting_lines() as counted:
            assert len(read_crontab(text, the_settings(zone="UTC")).schedules) == count
        return counted.lines

    work(60)
    assert work(100) <= 12 * work(10)


def test_mail_variables_are_told_and_not_kept() -> None:
    plan = read_crontab('MAILTO="ada@example.com"\n1 2 * * * x\n', the_settings())
    assert "variables" not in only(plan).job_template["payload"]
    assert any(note.place == "line 1" and "MAILTO" in note.what for note in plan.notes)


def test_a_random_delay_becomes_jitter() -> None:
    plan = read_crontab("1 2 * * * a\nRANDOM_DELAY=45\n1 2 * * * b\n", the_settings())
    assert [schedule.spec().get("jitter_s") for schedule in plan.schedules] == [None, 2_700]
    assert "line 1: RANDOM_DELAY is not a number" in str(read_crontab("RANDOM_DELAY=soon\n", the_settings()).problems[0])
    assert "jitter_s would be 90000" in refusal(read_crontab("RANDOM_DELAY=1500\n1 2 * * * b\n", the_settings()))


@pytest.mark.parametrize(
    ("text", "command", "stdin"),
    [
        ("date +\\%F", "date +%F", None),
        ("mail ada%Hello%World", "mail ada", "Hello\nWorld\n"),
        ("mail -s hi root%", "mail -s hi root", ""),
        ("cat %%", "cat", "\n"),
        ("echo \\\\%a\\\\%b", "echo \\\\", "a\\%b\n"),
        ("echo \\", "echo \\", None),
        ("cat%a\\%b%", "cat", "a%b\n"),
        ("echo \\\\", "echo \\\\", None),
    ],
)
def test_percent_signs_end_the_command(text: str, command: str, stdin: str | None) -> None:
    assert split_percent(text) == (command, stdin)
    payload = only(read_crontab(f"1 2 * * * {text}\n", the_settings())).job_template["payload"]
    assert payload == {"command": command} | ({} if stdin is None else {"stdin": stdin})


@pytest.mark.parametrize(
    ("line", "what"),
    [
        ("@reboot /bin/x", "@reboot is not a time and cannot be scheduled; start the command from the machine's init system"),
        ("@every_minute /bin/x", "create one with every_s and overlap forbid"),
        ("@600 /bin/x", "create one with every_s and overlap forbid"),
        ("@fortnightly /bin/x", "@fortnightly is not a cron macro"),
        ("* * * *", "no command"),
        ("5", "has 1 of five time fields"),
        ("* * * * *", "has no command"),
        ("@daily", "has no command"),
        ("0 24 * * * x", "hour 24 is out of range 0-23"),
        ("~ 5 * * * x", "random time; write H(0-59)"),
        ("0~30 5 * * * x", "random time; write H(0-30)"),
        ("H 5 * * * x", "minute 'H' is not cron syntax"),
        ("0 5 L * * x", "day of month 'L' is not cron syntax"),
        ("0 5 * * MON#2 x", "'MON#2' is not a valid value"),
        ("0 ? * * * x", "hour '?' is not cron syntax"),
        ("0 5 1, * * x", "empty item"),
        ("0 5 1- * * x", "is incomplete"),
        ("0 0 30,31 2 * x", "never occurs"),
        ("0 5 * * * %x", "no command before the first %"),
    ],
)
def test_what_cannot_be_taken_over_names_its_line_and_a_way_out(line: str, what: str) -> None:
    description = refusal(read_crontab(f"# a comment\n{line}\n", the_settings()))
    assert description.startswith("line 2: ") and what in description
    assert ";" in description


def test_a_bad_line_leaves_the_others() -> None:
    plan = read_crontab("@reboot a\n1 2 * * * b\n0 99 * * * c\n  3 4 * * * d\n", the_settings())
    assert [schedule.source_name for schedule in plan.schedules] == ["b", "d"]
    assert [problem.place for problem in plan.problems] == ["line 1", "line 3"]


@pytest.mark.parametrize("macro", ["@hourly", "@Daily", "@midnight", "@weekly", "@monthly", "@yearly", "@annually"])
def test_macros_stay(macro: str) -> None:
    assert only(read_crontab(f"{macro} x\n", the_settings())).cron == macro.lower()


def test_cronie_and_bsd_marks_are_dropped_and_told() -> None:
    schedule = only(read_crontab("-*/5 * * * * -n -q /bin/x\n", the_settings()))
    assert (schedule.cron, schedule.source_name) == ("*/5 * * * *", "/bin/x")
    assert len([text for text in schedule.warnings if "dropped" in text]) == 2


def test_crlf_and_a_last_line_without_an_end_are_read() -> None:
    assert only(read_crontab("# x\r\n1 2 * * * /bin/x\r\n", the_settings())).source_name == "/bin/x"
    assert only(read_crontab("1 2 * * * /bin/x", the_settings())).source_name == "/bin/x"


DAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


@pytest.mark.slow
@given(
    first=st.integers(0, 7),
    last=st.integers(0, 7),
    step=st.integers(1, 8),
    names=st.booleans(),
    day=st.sampled_from(["*", "*/2", "1-15", "13"]),
    other=st.none() | st.integers(0, 7),
)
def test_weekday_ranges_are_the_same_days_as_crons(first: int, last: int, step: int, names: bool, day: str, other: int | None) -> None:
    """Also those that end at Sunday or go on past it; both day fields count unless one begins with a star."""
    text = f"{DAYS[first]}-{DAYS[last]}" if names and max(first, last) < 7 else f"{first}-{last}"
    low = first if first <= last else first % 7
    high = last if low <= last else last + 7
    weekdays = {number % 7 for number in range(low, high + 1)[::step]}
    if other is not None:
        text, weekdays = f"{text}/{step},{other}", weekdays | {other % 7}
    else:
        text = f"{text}/{step}"
    days = {"*": set(range(1, 32)), "*/2": set(range(1, 32, 2)), "1-15": set(range(1, 16)), "13": {13}}[day]

    def matches(one: date) -> bool:
        found = (one.day in days, sunday_0(one) in weekdays)
        return all(found) if day.startswith("*") else any(found)

    schedule = only(read_crontab(f"30 4 {day} * {text} x\n", the_settings()))
    assert ours(schedule) == theirs({30}, {4}, matches)


# Names


def names(text: str, **settings: object) -> list[str]:
    return [schedule.name for schedule in read_crontab(text, the_settings(**settings)).schedules]


def test_names_come_from_the_command_and_do_not_change_with_time_or_place() -> None:
    (name,) = names("0 5 * * * /usr/bin/php /srv/shop/artisan schedule:run >> /dev/null 2>&1\n")
    assert name.startswith("php-artisan-schedule-run-")
    moved = names("MAILTO=x\n\n1 2 * * * /bin/other\n7 3 1 * * /usr/bin/php /srv/shop/artisan schedule:run >> /dev/null 2>&1\n")
    assert moved[1] == name
    assert names("0 5 * * * /usr/bin/php /srv/shop/artisan schedule:run\n") != [name]


def test_equal_commands_are_numbered_and_told_apart_by_user() -> None:
    found = names("0 5 * * * /bin/x\n0 6 * * * /bin/x\n0 7 * * * /bin/x\n")
    assert found == [found[0], f"{found[0]}-2", f"{found[0]}-3"]
    both = names("0 5 * * * root /bin/x\n0 5 * * * ada /bin/x\n", prefix="web1-")
    assert len(set(both)) == 2 and all(name.startswith("web1-x-") for name in both)


@pytest.mark.parametrize(
    ("command", "slug"),
    [
        ("/usr/local/bin/backup.sh --all", "backup.sh"),
        ("cd /srv/shop && ./manage.py cleanup --days 30", "manage.py-cleanup-30"),
        ("test -x /usr/sbin/anacron || ( cd / && run-parts --report /etc/cron.daily )", "run-parts-cron.daily"),
        ("[ -d /x ] && find /x -delete 2>/dev/null", "find-x"),
        ("FOO=1 BAR=2 /bin/a b", "a-b"),
        ("日本", ""),
        ("a" * 100, "a" * 48),
    ],
)
def test_slugs_are_what_a_person_knows_the_command_by(command: str, slug: str) -> None:
    assert command_slug(command) == slug


@pytest.mark.slow
@given(st.text(st.characters(exclude_characters="\n\r%", exclude_categories=("Cs",)), min_size=1))
def test_every_command_gets_a_name_that_is_one(command: str) -> None:
    if not command.strip():
        return
    plan = read_crontab(f"1 2 * * * x{command}\n", the_settings(prefix="p" * 64), system=False)
    assert len(plan.schedules) == 1, plan.problems


@pytest.mark.slow
@given(st.text(max_size=200))
def test_any_text_is_read_or_refused(text: str) -> None:
    first, second = (read_crontab(text, the_settings()) for _ in range(2))
    assert first == second


@pytest.mark.parametrize("line", ["CRON_TZ=:/etc/localtime", "CRON_TZ=/etc/localtime", "CRON_TZ=localtime"])
def test_the_machines_own_time_zone_is_settled_by_the_zone_option(line: str) -> None:
    text = f"{line}\n0 9 * * * backup\n"
    assert only(read_crontab(text, the_settings(zone="Asia/Tokyo"))).time_zone == "Asia/Tokyo"
    assert "--zone" in refusal(read_crontab(text, the_settings(zone=None)))


def test_an_entry_below_too_many_variables_is_rejected():
    plan = read_crontab("".join(f"NAME_{number}=x\n0 * * * * /bin/task{number}\n" for number in range(201)), the_settings())
    assert len(plan.schedules) == 200
    assert [problem.what for problem in plan.problems] == ["201 variables are set above this entry, but the limit is 200"]


@pytest.mark.parametrize("system", [False, True])
@pytest.mark.parametrize(
    "line",
    [
        "DB PASSWORD=hunter2",
        "PASSWORD: hunter2",
        "PASSWORD hunter2 and 3 more words",
        "PASSWORD: a$hunter2",
        "export  PASSWORD = hunter2",
        "2FA_KEY=hunter2",
        "2FA_KEY=hunter2 3 * * * x",
        "@KEY=hunter2",
        "=hunter2",
        'hunter2"',
        "CRON_TZ=UTC PASSWORD=hunter2",
        "RANDOM_DELAY=5 PASSWORD=hunter2",
        "0 3 * * PASSWORD=hunter2 backup",
        "0 3 * * /bin/backup --password hunter2",
        "0 3 * * * %hunter2",
    ],
)
def test_a_problem_does_not_repeat_what_may_be_a_secret(line: str, system: bool) -> None:
    plan = read_crontab(f"{line}\n0 4 * * * root report\n", the_settings(), system=system)
    assert plan.has_bad_lines and plan.problems[0].place == "line 1"
    assert "hunter2" not in str(plan.document())
