"""The command line's options for callbacks."""

from __future__ import annotations

import json
import shlex

import pytest

from tests.harness.commands import Call, ScriptedNode

pytestmark = pytest.mark.slow

JOB = {"job_id": "job_2", "queue": "q", "status": "QUEUED", "fire_at": "2026-01-01T00:00:00Z"}
HEADERS = {"X-Key": "a=b:c", "Authorization": {"secret": "token"}}
TARGET = {"type": "http", "url": "https://a.example/old", "method": "PUT", "headers": HEADERS, "retry_on": [404, 409]}


@pytest.mark.parametrize("header", ["X-Key=a=b:c", "X-Key: a=b:c"])
def test_the_options_build_the_target(call: Call, fake: ScriptedNode, header: str) -> None:
    fake.answers["POST", "/v1/jobs"] = (201, JOB)
    line = f"jobs create q --callback {TARGET['url']} --method PUT --secret-header Authorization=token --retry-on 404,409 --url {fake.url}"
    assert call(*line.split(), "--header", header)[0] == 0
    assert fake.asked[-1][2]["target"] == TARGET
    assert call(*line.split(), "--retry-on", "410")[0] == 0
    assert fake.asked[-1][2]["target"]["retry_on"] == [404, 409, 410]
    twice = (("--header=A=1", "--header=A=2"), ("--header", "Authorization=x"), ("--header=Content-Type=a/b", "--content-type=c/d"))
    for bad in (("--header", "X-Key"), ("--retry-on", "500"), ("--retry-on", "404,"), ("--method", "HEAD"), *twice):
        assert call(*line.split(), *bad)[0] == 2
    assert call("jobs", "create", "q", "--method", "PUT", "--url", fake.url)[0] == 2


@pytest.mark.parametrize(
    ("options", "changed"),
    [
        ("--callback https://A.example/new", {"url": "https://A.example/new"}),
        ("--method PATCH --timeout 5m", {"method": "PATCH"}),
        ("--timeout 5m", {}),
        ("--header x-key=new --retry-on none", {"headers": {"Authorization": {"secret": "token"}, "x-key": "new"}, "retry_on": []}),
        ("--callback https://b.example/ --header 'X-Key=a=b:c'", {"url": "https://b.example/"}),
        ("--callback https://b.example/ --unset headers", {"url": "https://b.example/", "headers": {}}),
        ("--callback https://b.example/", None),
        ("--callback http://a.example/old", None),
    ],
)
def test_schedules_set_changes_only_what_it_is_given(call: Call, fake: ScriptedNode, options: str, changed: dict | None) -> None:
    template = {"queue": "q", "target": TARGET | {"timeout_s": 30}, "timeout_s": 30}
    schedule = {"name": "s", "version": 3, "job_template": template, "missed_runs": {}}
    fake.answers |= dict.fromkeys([("GET", "/v1/schedules/s"), ("PATCH", "/v1/schedules/s")], (200, schedule))
    code, _, error = call("schedules", "set", "s", *shlex.split(options), "--json", "--url", fake.url)
    if changed is None:
        assert (code, fake.asked[-1][0]) == (2, "GET") and "a=b:c" not in error
    else:
        assert (code, fake.asked[-1][2]["job_template"]["target"]) == (0, TARGET | changed)


def test_queues_set_takes_retry_on(call: Call, fake: ScriptedNode) -> None:
    queue = {"name": "q", "settings": {"retry_on": [401]}}
    fake.answers["PATCH", "/v1/queues/q"] = (200, queue)
    for options, statuses in (("--retry-on 404 --retry-on 409", [404, 409]), ("--retry-on none", []), ("--rate 5", None)):
        assert call("queues", "set", "q", *options.split(), "--url", fake.url)[0] == 0
        assert fake.asked[-1][2].get("retry_on") == statuses


def test_queues_set_takes_rewrites_as_json(call: Call, fake: ScriptedNode) -> None:
    rules = [{"from": "https://a.example", "to": "https://b.example"}]
    fake.answers["PUT", "/v1/queues/q"] = (200, {"name": "q", "settings": {"callback_rewrites": rules}})
    line = f"queues set q --reset --url {fake.url} --callback-rewrites".split()
    for text, sent in ((json.dumps(rules), {"callback_rewrites": rules}), ("none", {})):
        assert call(*line, text)[0] == 0
        assert fake.asked[-1][2] == sent
    assert [call(*line, bad)[0] for bad in ("[", "null", json.dumps(rules[0]))] == [2] * 3
