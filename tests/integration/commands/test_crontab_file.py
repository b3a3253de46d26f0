"""What a crontab's text becomes, and what the commands reject before they connect."""

import os
import re

import pytest
from structlog.testing import capture_logs

from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.commands.crontab_keeper import SETTLED_POLLS, CrontabKeeper

TEXT = "PASSWORD=hunter2\n5 4 * * * backup --all%swordfish\n@hourly report\n"


def parsed(tmp_path, content, **options):
    file = CrontabFile(path=tmp_path / "crontab", queue="cron", zone="UTC", **options)
    file.path.write_bytes(content)
    return file.parse(file.read())


@pytest.mark.parametrize(
    "content",
    [
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.replace("* ", "*\t").encode(),
        TEXT.rstrip().encode(),
    ],
    ids=["CRLF", "byte order mark", "UTF-16", "tabs", "no final newline"],
)
def test_a_file_gives_the_same_runs_however_it_was_saved(tmp_path, content):
    plain, saved = parsed(tmp_path, TEXT.encode()), parsed(tmp_path, content)
    assert len(plain.entries) == 2
    assert (saved.entries, saved.schedules) == (plain.entries, plain.schedules)


def test_variables_and_input_are_neither_stored_nor_shown(tmp_path):
    crontab = parsed(tmp_path, TEXT.encode())
    shared = repr([crontab.schedules, crontab.plan])
    assert "backup --all" in shared and "hunter2" not in shared and "swordfish" not in shared


def test_without_root_the_line_of_another_or_unknown_user_is_a_problem(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1)
    crontab = parsed(tmp_path, b"@daily daemon mine\n@daily root theirs\n@daily no-such-user lost\n", system=True)
    assert [entry.command for entry in crontab.entries.values()] == ["mine"]
    assert [str(problem).partition(";")[0] for problem in crontab.plan.problems] == [
        "line 2: only root can run a command as root",
        "line 3: this machine has no user no-such-user",
    ]


@pytest.mark.parametrize(
    ("before", "after", "is_loaded"),
    [
        ("@daily root backup", "@daily root backup\n@daily /bin/report", False),
        ("@daily backup all", "@daily backup all\n@daily root report", False),
        ("@daily root backup", "@daily root backup\n@daily root report", True),
        ("# nothing yet", "@daily root report", True),
    ],
)
async def test_an_edit_cannot_change_whether_the_file_has_a_user_column(tmp_path, monkeypatch, before, after, is_loaded):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    file = CrontabFile(path=tmp_path / "crontab", queue="cron", zone="UTC")
    keeper = CrontabKeeper(file, file.parse(before))
    file.path.write_text(after)
    with capture_logs() as events:
        for _ in range(SETTLED_POLLS):
            await keeper.poll_file()
    assert events[-1]["event"] == ("crontab_reloaded" if is_loaded else "crontab_ignored")


def test_advice_fits_a_file_that_is_run_and_not_imported(tmp_path):
    plan = parsed(tmp_path, b"@every 5m poll\n61 * * * * late\n* * * * echo short\n").plan
    assert plan.schedules[0].warnings == ()
    assert [problem.remedy for problem in plan.problems] == ["correct the line"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "times",
    [
        "15~45 * * * *",
        "H * * * *",
        "*/90 1 1 1 *",
        "@every_minute",
        "@every 99999h",
        "@often",
        "*/5 1 1 1 1 *",
        "0 1 1 ? * 6#3",
        "1 1 1 1 * 2030",
        "1 1 1 L * ? 2030",
        "{{ minute }} * * * *",
    ],
)
def test_advice_names_only_what_a_crontab_accepts(tmp_path, times):
    plan = parsed(tmp_path, f"{times} /bin/job".encode()).plan
    advice = " ".join([*(problem.remedy for problem in plan.problems), *(text for each in plan.schedules for text in each.warnings)])
    assert advice and not re.search(r"(use|write) H|manually|every_s|start_at|import|source", advice)
    for suggested in re.findall(r"@every \w+|@\w+|(?<=write ')[^']+", advice):
        assert parsed(tmp_path, f"{suggested} /bin/job".encode()).entries, suggested


def test_a_bad_line_is_reported_before_a_node_of_its_own_is_started(call, tmp_path):
    (path := tmp_path / "shop.cron").write_text("@yearly echo good\n61 * * * * echo bad\n")
    code, printed, _ = call("crontab", "shop", str(path), "--zone", "UTC", "--data-dir", str(tmp_path / "jobs"))
    assert code == 1 and "problem: line 2" in printed
    assert not (tmp_path / "jobs").exists()


def test_a_bad_line_is_named_and_nothing_runs(call, tmp_path, monkeypatch):
    monkeypatch.setenv("TZ", ":Asia/Tokyo")
    (path := tmp_path / "crontab").write_text(TEXT + "61 * * * * late\n")
    code, printed, _ = call("crontab", "cron", str(path))
    assert code == 1 and "problem: line 4" in printed and "time zone Asia/Tokyo" in printed


@pytest.mark.parametrize(
    ("create", "advice"), [(str, "No such file"), (os.mkfifo, "not a regular file"), (lambda path: path.write_text("#" * 2**21), "1 MiB")]
)
def test_an_unreadable_crontab_is_a_usage_error(call, tmp_path, create, advice):
    create(tmp_path / "crontab")
    code, _, error = call("crontab", "cron", str(tmp_path / "crontab"), "--zone", "UTC")
    assert code == 2 and advice in error


@pytest.mark.parametrize(
    ("content", "mode", "advice"),
    [
        (None, 0, "cannot find the program"),
        (b"#!/bin/sh\n", 0o644, "chmod +x"),
        (b"#!/bin/sh\r\n", 0o755, "Windows line ends"),
        ("#!/bin/sh\n".encode("utf-8-sig"), 0o755, "byte order mark"),
        ("#!/bin/sh\n".encode("utf-16"), 0o755, "byte order mark"),
        (b"#!/no/such/shell\n", 0o755, "/no/such/shell"),
        (b"echo hello\n", 0o755, "#!/bin/sh"),
    ],
)
def test_a_program_that_cannot_start_is_a_usage_error(call, tmp_path, content, mode, advice):
    path = tmp_path / "program"
    if content is not None:
        path.write_bytes(content)
        path.chmod(mode)
    code, _, error = call("exec", "mail", "--", str(path))
    assert code == 2 and advice in error


def test_the_importer_points_to_the_guide(call_import, tmp_path):
    (path := tmp_path / "crontab").write_text(TEXT)
    assert "`wheelsched crontab nightly FILE`; see docs/switch/crontab.md" in call_import("crontab", str(path), "--queue", "nightly")[2]


def test_an_ordinary_line_gets_no_warning(tmp_path):
    assert parsed(tmp_path, b"CRON_TZ=UTC\n0 3 * * * backup\n").plan.schedules[0].warnings == ()
