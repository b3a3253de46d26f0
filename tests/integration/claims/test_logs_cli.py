"""`wheelsched jobs logs`."""

from __future__ import annotations

import json

import pytest

from wheelsched.cli.jobs import job_logs

JOB_ID = "job_" + "0" * 32
AT = "2026-01-01T00:00:00.123Z"


def log_of(status, line_count, *messages):
    lines = [{"number": number, "at": AT, "level": "info", "message": message} for number, message in messages]
    return {"status": status, "attempts": [{"attempt": 1, "started_at": AT, "lines": lines, "dropped": line_count - len(lines)}]}


def test_a_log_is_printed_as_text_with_its_gaps(call, fake):
    fake.answers["GET", f"/v1/jobs/{JOB_ID}/logs"] = (200, log_of("DEAD", 6, (1, "[red]a\x1b[2J\r\u202e\nb"), (5, "c")))
    code, out, _ = call("jobs", "logs", JOB_ID, "--url", fake.url)
    assert (code, out.splitlines()) == (
        0,
        [
            f"--- attempt 1, started {AT}",
            rf"{AT} INFO     [red]a\x1b[2J\r\u202e",
            "    b",
            "... 3 lines dropped",
            f"{AT} INFO     c",
            "... 1 line dropped",
        ],
    )


def test_a_failed_job_without_a_log_points_to_its_error(call, fake):
    fake.answers["GET", f"/v1/jobs/{JOB_ID}/logs"] = (200, {"status": "DEAD", "attempts": []})
    code, _, error = call("jobs", "logs", JOB_ID, "--url", fake.url)
    assert code == 0 and f"wheelsched jobs get {JOB_ID}" in error


def test_an_empty_log_is_explained(call, fake):
    fake.answers["GET", f"/v1/jobs/{JOB_ID}/logs"] = (200, {"status": "SUCCEEDED", "attempts": []})
    assert "only when an attempt fails" in call("jobs", "logs", JOB_ID, "--url", fake.url)[1]


@pytest.mark.parametrize("as_json", [False, True])
def test_following_prints_each_line_once_until_the_job_has_finished(call, fake, monkeypatch, as_json):
    route = ("GET", f"/v1/jobs/{JOB_ID}/logs")
    fake.answers[route] = (200, {"status": "QUEUED", "attempts": []})
    later = [log_of("RUNNING", 2, (1, "a"), (2, "b"))] * 2 + [log_of("SUCCEEDED", 4, (1, "a"), (3, "c"), (4, "d"))]
    monkeypatch.setattr(job_logs.time, "sleep", lambda _: fake.answers.update({route: (200, later.pop(0))}))
    code, out, _ = call("jobs", "logs", JOB_ID, "--follow", "--url", fake.url, *["--json"] * as_json)
    printed = [json.loads(line)["message"] for line in out.splitlines()] if as_json else [line[-1] for line in out.splitlines()[1:]]
    assert (code, printed) == (0, ["a", "b", "c", "d"])
