"""Flows in commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.commands import Call, ScriptedNode


def a_task(status: str, *after: str) -> dict[str, Any]:
    return {"status": status, "after": after, "when": "succeeded", "queue": "q", "job_id": None}


TASKS = {"mails": a_task("UPSTREAM_FAILED", "invoices"), "invoices": a_task("DEAD", "rollup"), "rollup": a_task("SUCCEEDED")}
FLOW = {"job_id": "job_1", "queue": "billing", "status": "DEAD", "fire_at": "2026-01-01T00:00:00Z", "version": 3, "tasks": TASKS}


def test_tasks_are_yaml_or_json(call: Call, fake: ScriptedNode, tmp_path: Path) -> None:
    fake.answers["POST", "/v1/jobs"] = (201, FLOW)
    (tmp_path / "tasks.yaml").write_text("b:\na: {after: [b], timeout_s: 1.50, payload: 2026-01-01}\n")
    for given in (f"@{tmp_path}/tasks.yaml", '{"b": {}, "a": {"after": ["b"], "timeout_s": 1.50, "payload": "2026-01-01"}}'):
        assert call("jobs", "create", "billing", "--tasks", given, "--url", fake.url)[0] == 0
        assert list(fake.asked[-1][2]["tasks"].items()) == [("b", {}), ("a", {"after": ["b"], "timeout_s": 1.5, "payload": "2026-01-01"})]
    for wrong in ("{}", "tasks.yaml", "{a: [", "{a: 1}", "{a: {payload: !!binary aGk=}}"):
        code, _, err = call("jobs", "create", "billing", "--tasks", wrong, "--url", fake.url)
        assert code == 2 and "--tasks" in err


def test_a_flow_is_drawn_as_a_tree(call: Call, fake: ScriptedNode) -> None:
    fake.answers["GET", "/v1/jobs/job_1"] = (200, FLOW)
    lines = call("jobs", "get", "job_1", "--url", fake.url)[1].splitlines()
    assert [line[:20] for line in lines[-3:]] == ["└─ rollup       SUCC", "   └─ invoices  DEAD", "      └─ mails  UPST"]


@pytest.mark.parametrize(
    ("named", "again"),
    [
        ((), "mails invoices"),
        (("rollup",), "mails invoices rollup!"),
        (("rollup", "--only"), "rollup!"),
        (("invoices", "--only"), "mails invoices"),
    ],
)
def test_clear_says_what_will_run_again_and_asks(call: Call, fake: ScriptedNode, named: tuple[str, ...], again: str) -> None:
    fake.answers["GET", "/v1/jobs/job_1"] = fake.answers["POST", "/v1/jobs/job_1:clear"] = (200, FLOW)
    code, out, _ = call("jobs", "clear", "job_1", *named, "--url", fake.url)
    assert " ".join(line.split()[0] + "!" * ("already succeeded" in line) for line in out.splitlines()[2:]) == again
    assert (code, len(fake.asked)) == (2, 1)
    assert call("jobs", "clear", "job_1", *named, "--yes", "--url", fake.url)[0] == 0
    assert fake.asked[-1][2] == ({"tasks": [named[0]]} if named else {}) | {"following": "--only" not in named}
