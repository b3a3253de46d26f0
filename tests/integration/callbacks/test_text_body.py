"""HTTP targets with a text `body`. What the executor sends is tested with its other calls."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from tests.harness.callers import open_callers
from tests.harness.serving import serving
from tests.integration.callbacks.test_api import executor
from tests.support.scheduling import scheduling
from wheelsched.cli.shared.callback_options import callback_options
from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.core.schemas.strict_json import encode

TEXT = 'a=1&b="ü"\r\n\\ confidential'
TARGET = {"type": "http", "url": "http://127.0.0.1:9/form", "body": TEXT}
JOB = {"queue": "hooks", "target": TARGET}
FLOW = {"queue": "flows", "payload": {"for": "others"}, "tasks": {"call": JOB}}


@pytest.mark.slow
async def test_the_executor_gets_the_body_of_jobs_runs_and_tasks() -> None:
    async with serving() as api, executor(api) as socket:
        assert (await api.call("POST", "/v1/jobs", JOB)).json["target"]["body"] == TEXT
        await api.call("POST", "/v1/jobs:batch", {"jobs": [JOB, FLOW]})
        for name, template in (("plain", JOB), ("flow", FLOW)):
            shown = (await api.call("PUT", f"/v1/schedules/{name}", {"job_template": template})).json["job_template"]
            assert (await api.call("PUT", f"/v1/schedules/{name}", {"job_template": shown})).json["version"] == 1
            await api.call("POST", f"/v1/schedules/{name}/runs")
        assert [(job["target"]["body"], job["payload"]) for job in await socket.claim()] == [(TEXT, None)] * 5


async def test_a_payload_is_rejected_beside_a_body_on_every_route() -> None:
    async with scheduling() as api:
        for _ in range(2):  # the second one could come from the cache of the compiled path
            job = await api.good("POST", "/v1/jobs", JOB | {"delay_s": 60})
        await api.put("s", job_template=JOB)
        both = JOB | {"payload": 1}
        requests: list[tuple[str, str, Any, str]] = [
            ("POST", "/v1/jobs", both, "/payload"),
            ("POST", "/v1/jobs", JOB | {"payload_ref": "blob_" + "0" * 32}, "/payload_ref"),
            ("POST", "/v1/jobs", FLOW | {"tasks": {"t": both}}, "/tasks/t/payload"),
            ("PATCH", f"/v1/jobs/{job['job_id']}", {"payload": 1}, "/payload"),
            ("PUT", "/v1/schedules/s", {"job_template": both}, "/job_template/payload"),
            ("POST", "/v1/schedules/s/runs", {"payload": 1}, "/payload"),
            ("POST", "/v1/jobs", JOB | {"target": TARGET | {"method": "GET"}}, "/target/body"),
            ("POST", "/v1/jobs", JOB | {"target": TARGET | {"body": {"a": 1}}}, "/target/body"),
        ]
        for method, path, body, pointer in requests:
            assert await api.refused(method, path, body) == (400, "invalid-request", [pointer])
        assert (await api.refused("POST", "/v1/jobs", JOB | {"target": TARGET | {"body": "\ud83d"}}))[0] == 400
        for _ in range(2):
            assert [result["status"] for result in (await api.good("POST", "/v1/jobs:batch", {"jobs": [JOB, both]}))["results"]] == [
                201,
                400,
            ]


async def test_a_body_has_the_size_limit_of_a_payload() -> None:
    async with scheduling() as api:
        text = "x" * api.node.node.settings.limits.payload_bytes
        job = await api.good("POST", "/v1/jobs", JOB | {"target": TARGET | {"body": text}})
        assert (await api.good("GET", f"/v1/jobs/{job['job_id']}"))["target"]["body"] == text
        longer = JOB | {"target": TARGET | {"body": text[1:] + "ü"}}
        assert await api.refused("POST", "/v1/jobs", longer) == (413, "payload-too-large", ["/target/body"])


async def test_a_private_queue_and_the_audit_log_hide_the_body(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        reader, operator = await callers.token("read"), await callers.token("read", "operate")
        await callers.ok("PUT", "/v1/queues/hooks", {"private": True}, tenant="acme")
        job = await callers.ok("POST", "/v1/jobs", JOB, tenant="acme")
        for name, template in (("plain", JOB), ("flow", FLOW)):
            await callers.ok("PUT", f"/v1/schedules/{name}", {"job_template": template}, tenant="acme")
        await callers.ok("POST", "/v1/schedules/plain/runs", tenant="acme")
        for path in (f"jobs/{job['job_id']}", "jobs?view=full", "schedules", "schedules/plain", "schedules/flow", "schedules/plain/runs"):
            hidden, shown = [(await callers.call("GET", f"/v1/{path}", token=token)).text for token in (reader, operator)]
            assert "/form" in hidden and "confidential" not in hidden and "confidential" in shown, path
        audit = (await callers.call("GET", "/v1/audit", tenant="acme")).text
        assert "/form" in audit and "confidential" not in audit


def test_a_target_without_a_body_is_stored_as_before() -> None:
    assert encode(StoredCallbackTarget("http://h/")) == b'{"url":"http://h/","method":"POST","headers":{},"retry_on":[]}'


def test_the_cli_builds_the_target() -> None:
    targets = []
    command = click.command()(callback_options(lambda target: targets.append(target)))

    def run(*arguments: str, stdin: bytes = b"") -> int:
        return CliRunner().invoke(command, arguments, input=stdin).exit_code

    url = ("--callback", TARGET["url"])
    assert run() == run(*url, "--body", TEXT) == run(*url, "--body-file", "-", "--content-type", "text/xml", stdin=TEXT.encode()) == 0
    assert targets == [None, TARGET, TARGET | {"headers": {"Content-Type": "text/xml"}}]
    assert run("--body", "x") == run(*url, "--body-file", "-", stdin=b"\xff") == run(*url, "--body", "x", "--body-file", "-") == 2
