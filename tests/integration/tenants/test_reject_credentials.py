"""The tenant setting `reject_credentials`. The credentials are made up, and put together at run time so that no scanner reports them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers, open_callers
from wheelsched.api.codec.credential_detection import find_credential
from wheelsched.core.tokens import new_token

pytestmark = pytest.mark.slow

PEM = "-----BEGIN {}-----".format
KEY_ID = "AK" + "IA" + "Q7" * 8
URL = "postgres://{}@db/shop".format
SECRETS = {
    "pem": (PEM("PRIVATE KEY"), "a PEM private key"),
    "openssh": (PEM("OPENSSH PRIVATE KEY"), "a PEM private key"),
    "aws": (KEY_ID, "an AWS access key id"),
    "aws-session": ("AS" + KEY_ID[2:], "an AWS access key id"),
    "token": (new_token(), "a wheelsched token"),
    "url": (URL("app:pw"), "a URL with a password"),
    "url-without-user": (URL(":pw"), "a URL with a password"),
    "url-with-address": (URL("a@b.example:p:w"), "a URL with a password"),
}
HOOK = {"type": "http", "url": "http://127.0.0.1:9/"}
CONTENTS = {
    "/payload": {"payload": {"deep": [KEY_ID]}},
    "/labels/key": {"labels": {"key": KEY_ID}},
    "/labels/quoted": {"labels": {"quoted": f"\u201c{KEY_ID}\u201d"}},
    "/labels": {"labels": {KEY_ID: "x"}},
    "/target/headers/X-Key": {"target": HOOK | {"headers": {"X-Key": KEY_ID}}},
    "/target/body": {"target": HOOK | {"body": f"key={KEY_ID}&a=1"}},
}


@pytest.mark.parametrize("name", SECRETS)
def test_a_credential_is_found_however_json_escapes_it(name: str) -> None:
    secret, kind = SECRETS[name]
    plain = json.dumps({"a": f"line\n{secret}\n"})
    escaped = '"{}"'.format("".join(f"\\u{ord(letter):04X}" for letter in secret))
    for text in (secret, f"C:\\n\\{secret}", plain, plain.replace("/", "\\/"), escaped):
        assert find_credential(text.encode()) == find_credential(json.dumps(text).encode()) == kind


@pytest.mark.parametrize("name", SECRETS)
def test_a_credential_is_found_after_any_character_outside_ascii(name: str) -> None:
    secret, kind = SECRETS[name]
    for letter in map(chr, (*range(0x80, 0x100), 0x201C, 0xFF1A, 0x94A5, 0x1F511)):
        for ensure_ascii in (True, False):
            assert find_credential(json.dumps(letter + secret + letter, ensure_ascii=ensure_ascii).encode()) == kind


@pytest.mark.parametrize("host", ["/db?host=/tmp", "%2Ftmp%2Fs.sock", "über.example", "[::1]:5432", "(db:3306)/shop", ":5432/db", ""])
def test_a_password_is_found_before_any_host(host: str) -> None:
    for ensure_ascii in (True, False):
        assert find_credential(json.dumps("db://u:pw" + "@" + host, ensure_ascii=ensure_ascii).encode()) == "a URL with a password"


def test_lookalikes_are_not_credentials() -> None:
    harmless: list[Any] = [
        PEM("PUBLIC KEY"),
        PEM("CERTIFICATE"),
        KEY_ID[:-1],
        KEY_ID + "X",
        "X" + KEY_ID,
        "wst_short",
        "https://example.com:8443,bob@example.com",
        "jdbc:x://h:1;user=a@b",
        "ASIAPACIFICREGION001",
    ]
    harmless += [URL("app"), URL("app:"), "https://h:8080/a@b", "https://h:1?to=a@b", "https://[::1]:80", ["https://h:8080", "a@b.example"]]
    assert [text for text in harmless if find_credential(json.dumps(text, separators=(",", ":")).encode())] == []


@pytest.mark.parametrize("unit", [b"\\", b":", b"a", b"://", b"://a:", b"a:@/", b"@", b"AKIA", b"wst_-", b"-----BEGIN ", b"\\u00"])
def test_repetitive_text_is_searched_in_linear_time(unit: bytes) -> None:
    """A quadratic search of a megabyte would run into the test's time limit."""
    assert find_credential(b"://" + unit * (1_000_000 // len(unit)) + b" " + URL("a:b").encode()) != ""


@pytest.fixture
async def callers(tmp_path: Path) -> AsyncIterator[Callers]:
    async with open_callers(tmp_path) as callers:
        assert (await callers.ok("PUT", "/v1/tenants/acme", {"reject_credentials": True}))["settings"]["reject_credentials"] is True
        assert (await callers.ok("GET", "/v1/tenants/bolt"))["settings"]["reject_credentials"] is False
        yield callers


def check_problem(problem: Any, pointer: str) -> None:
    assert (problem["status"], problem["code"]) == (400, "credential-in-payload")
    assert [fault["pointer"] for fault in problem["errors"]] == [pointer]
    assert "an AWS access key id" in problem["detail"] and KEY_ID not in json.dumps(problem)


async def rejected(callers: Callers, method: str, path: str, body: Any, pointer: str) -> None:
    """The other tenant goes first and twice, which also fills the cache of the compiled path."""
    for _ in range(2):
        await callers.ok(method, path, body, tenant="bolt")
    check_problem((await callers.call(method, path, body, tenant="acme")).json, pointer)


@pytest.mark.parametrize("field", CONTENTS)
async def test_jobs_flows_and_schedules_are_checked(callers: Callers, field: str) -> None:
    for job, pointer in ((CONTENTS[field], field), ({"tasks": {"t": CONTENTS[field]}}, f"/tasks/t{field}")):
        job, clean = {"queue": "q"} | job, {"queue": "q", "payload": 1}
        await rejected(callers, "POST", "/v1/jobs", job, pointer)
        batch = json.dumps({"jobs": [clean, job, clean]}).encode()
        for body in (batch, batch.replace(b"AK", b"\\u0041K")):
            first, second, third = (await callers.ok("POST", "/v1/jobs:batch", body, tenant="acme"))["results"]
            assert first["status"] == third["status"] == 201
            check_problem(second["problem"], pointer)
        await callers.ok("PUT", "/v1/schedules/s", {"job_template": clean}, tenant="acme")
        for method in ("PUT", "PATCH"):
            await rejected(callers, method, "/v1/schedules/s", {"job_template": job}, "/job_template" + pointer)
        schedule = {"name": "other", "job_template": job}
        check_problem((await callers.call("POST", "/v1/schedules", schedule, tenant="acme")).json, "/job_template" + pointer)
        (result,) = (await callers.ok("POST", "/v1/schedules:batch", {"schedules": [schedule]}, tenant="acme"))["results"]
        check_problem(result["problem"], "/job_template" + pointer)


async def test_updates_manual_runs_and_sinks_are_checked(callers: Callers) -> None:
    for tenant in ("bolt", "acme"):
        await callers.ok("PUT", "/v1/schedules/s", {"job_template": {"queue": "q"}}, tenant=tenant)
    await rejected(callers, "POST", "/v1/schedules/s/runs", CONTENTS["/payload"], "/payload")
    await rejected(callers, "PUT", "/v1/sinks/s", {"url": HOOK["url"], "headers": {"X-Key": KEY_ID}}, "/headers/X-Key")
    target = HOOK | {"url": "https://127.0.0.1:9/", "headers": {"X-Key": {"secret": "aws"}}}
    job = await callers.ok("POST", "/v1/jobs", {"queue": "q", "delay_s": 60, "target": target}, tenant="acme")
    for field in ("/payload", "/labels/key"):
        check_problem((await callers.call("PATCH", f"/v1/jobs/{job['job_id']}", CONTENTS[field], tenant="acme")).json, field)
    await callers.ok("PUT", "/v1/tenants/acme", {})
    await callers.ok("PATCH", f"/v1/jobs/{job['job_id']}", CONTENTS["/payload"], tenant="acme")


async def start_attempt(callers: Callers, tenant: str) -> tuple[str, str]:
    """Return the paths of a new job and of its running attempt."""
    await callers.ok("POST", "/v1/jobs", {"queue": "attempts"}, tenant=tenant)
    (claimed,) = (await callers.ok("POST", "/v1/queues/attempts:claim", tenant=tenant))["jobs"]
    return f"/v1/jobs/{claimed['job_id']}", f"/v1/attempts/{claimed['lease_token']}"


async def test_a_checkpoint_and_a_broadcast_are_checked(callers: Callers) -> None:
    messages = [{"channel": "c", "payload": 1}, {"channel": "c", "payload": [KEY_ID]}]
    await rejected(callers, "POST", "/v1/broadcasts", {"messages": messages}, "/messages/1/payload")
    assert (await callers.ok("GET", "/v1/broadcasts?channel=c", tenant="acme"))["messages"] == []
    job, attempt = await start_attempt(callers, "acme")
    await callers.ok("POST", attempt + ":checkpoint", {"state": "harmless"}, tenant="acme")
    check_problem((await callers.call("POST", attempt + ":checkpoint", {"state": {"key": KEY_ID}}, tenant="acme")).json, "/state")
    assert (await callers.ok("GET", job, tenant="acme"))["checkpoint"] == "harmless"


@pytest.mark.parametrize("way", ["complete", "batch", "claim", "heartbeat", "release"])
async def test_a_log_loses_only_the_line_with_a_credential_and_its_request_takes_effect(callers: Callers, way: str) -> None:
    log = {"log": [{"message": "before"}, {"message": f"the key is {KEY_ID}"}, {"message": "after"}]}
    for tenant in ("acme", "bolt"):
        job, attempt = await start_attempt(callers, tenant)
        batch = {"completions": [log | {"outcome": "succeeded", "token": attempt.rpartition("/")[2]}]}
        path, body, status = {
            "complete": (attempt + ":complete", log | {"outcome": "succeeded"}, "SUCCEEDED"),
            "batch": ("/v1/attempts:complete", batch, "SUCCEEDED"),
            "claim": ("/v1/queues/attempts:claim", batch, "SUCCEEDED"),
            "heartbeat": (attempt + ":heartbeat", log, "RUNNING"),
            "release": (attempt + ":release", log, "QUEUED"),
        }[way]
        await callers.ok("POST", path, body, tenant=tenant)
        stored = await callers.ok("GET", job + "/logs", tenant=tenant)
        first, second, third = (line["message"] for line in stored["attempts"][0]["lines"])
        assert (stored["status"], first, third) == (status, "before", "after")
        assert (KEY_ID in second, "an AWS access key id" in second) == (tenant == "bolt", tenant == "acme")


async def test_a_signal_is_checked(callers: Callers) -> None:
    job, attempt = await start_attempt(callers, "acme")
    check_problem((await callers.call("POST", f"{job}:signal", {"name": "paid", "value": [KEY_ID]}, tenant="acme")).json, "/value")
    assert await callers.ok("POST", f"{attempt}:wait", {"name": "paid", "timeout_s": 60}, tenant="acme") == {"ended": {}}
