"""Generates clients with the commands of docs/guides/other-languages.md, and runs them unedited. It also runs that page's examples.

The programs in `programs/generated_clients/` take a node's URL and a JSON list of commands. `["lifecycle", QUEUE]` takes two jobs from
creation to completion, and prints what it has read. `[MODEL, ID, FIELD, JSON]` sends a PATCH on which it has called one setter.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from http_calls import Http, wait_until
from standardwebhooks import Webhook

from sdk.conformance.proxy import FaultyProxy
from tests.harness.links import free_ports
from tests.harness.pages import ROOT, all_blocks_of
from tests.harness.process import NodeProcess
from tests.harness.typescript import run
from wheelsched.api.routes import ROUTES
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(1200), pytest.mark.xdist_group("generated_clients")]

PROGRAMS = Path(__file__).with_name("programs") / "generated_clients"
BLOCKS = list(all_blocks_of(ROOT / "docs/guides/other-languages.md"))
# Everything here runs only briefly, so optimising it or collecting its garbage would cost more than it saves.
QUICK_JVM = ("env", "JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xms512m")
GO_SETTINGS = (f"GOCACHE={ROOT}/build/go-cache", "GOPROXY=off", "CGO_ENABLED=0", "GOGC=800", "GOMAXPROCS=1")
# Compiler flags for all packages would make Go rebuild a standard library that came compiled.
GO_BUILD = ("env", *GO_SETTINGS, "go", "build", "-gcflags=./...=-N -l -dwarf=false", "-ldflags=-s -w")
ONLY_CODE = "--global-property=apiDocs=false,modelDocs=false,apiTests=false,modelTests=false"
ANNOTATIONS = Path("/usr/share/java/geronimo-annotation-1.3-spec.jar")


class Build(NamedTuple):
    language: str
    folder: Path
    command: list[str]

    def call(self, url: str, *commands: list[str]) -> str:
        return run(*self.command, url, json.dumps(commands), cwd=self.folder)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    node = NodeProcess(tmp_path_factory.mktemp("clients") / "node")
    try:
        node.start()
        yield node
    finally:
        node.kill()


@pytest.fixture(scope="module", params=["go", pytest.param("java", marks=pytest.mark.soak)])
def build(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, node: NodeProcess) -> Build:
    language, folder = request.param, tmp_path_factory.mktemp(request.param)
    generator = shutil.which("openapi-generator-cli")
    if generator is None or not (shutil.which("go") if language == "go" else shutil.which("javac") and ANNOTATIONS.exists()):
        pytest.skip(f"needs OpenAPI Generator and the tools for {language}; see .ci/install-tools")
    with Http(node.url) as http:
        (folder / "openapi.json").write_text(json.dumps(http.get("/openapi.json")))
    (script,) = [block.text for block in BLOCKS if f" -g {language} " in block.text]
    run(*QUICK_JVM, "sh", "-ec", script.replace(" generate ", f" generate {ONLY_CODE} "), cwd=folder, timeout_s=500)
    if language == "go":
        shutil.copytree(PROGRAMS, folder / "client/main")
        run(*GO_BUILD, "-o", folder / "main", "./main", cwd=folder / "client", timeout_s=600)
        return Build(language, folder, [str(folder / "main")])
    # Debian lacks Jackson's module for java.time. The generator's own jar has it, with the matching version of Jackson.
    class_path = f"classes:{ANNOTATIONS}:{Path(generator).resolve().with_name('openapi-generator.jar')}"
    sources = [PROGRAMS / "Main.java", *folder.glob("client/src/main/**/*.java")]
    run(*QUICK_JVM, "javac", "-proc:none", "-encoding", "UTF-8", "-cp", class_path, "-d", "classes", *sources, cwd=folder, timeout_s=600)
    return Build(language, folder, [*QUICK_JVM, "java", "-cp", class_path, "Main"])


async def test_a_client_creates_postpones_and_completes_jobs_although_responses_have_new_fields(
    build: Build, node: NodeProcess, http: Http
) -> None:
    proxy = FaultyProxy([node.url])
    proxy.adds_unknown_fields = True
    await proxy.start()
    try:
        seen = json.loads(await asyncio.to_thread(build.call, proxy.urls[0], ["lifecycle", build.language]))
    finally:
        await proxy.close()
    assert {"delay_s": 31_000_001} in [call.fields for call in proxy.calls]
    assert datetime.fromisoformat(seen["postponed"]["run_at"]) > datetime.now(UTC) + timedelta(days=358)
    job = http.get(f"/v1/jobs/{seen['postponed']['job_id']}")
    assert (job["status"], job["labels"], job["result"]) == ("SUCCEEDED", {"task": "send"}, {"id": 2**53 + 1})
    assert http.get(f"/v1/jobs/{seen['plain']}")["last_error"] == {"type": "ResultRefused"}
    assert http.get(f"/v1/schedules/{build.language}")["every_s"] == 3600
    assert seen["cluster"]["nodes"][0]["disk_free_bytes"] == proxy.calls[-1].reply["nodes"][0]["disk_free_bytes"] > 0


def in_days(count: int) -> str:
    return f"{datetime.now(UTC) + timedelta(days=count):%Y-%m-%d}T09:00:00Z"


# Each field's value before and after its PATCH, where None means omitted. No value before is a default, so a reset would show.
PATCHES: dict[str, dict[str, tuple[Any, Any]]] = {
    "JobPatch": {
        "retention_s": (600, 900),
        "dead_retention_s": (7_200, 3_600),
        "run_at": (in_days(2), in_days(3)),
        "delay_s": (None, 3600),
        "timing": ({"class": "flexible", "window_s": 60}, {"class": "precise"}),
        "priority": ("bulk", "critical"),
        "payload": ({"id": 1}, [2]),
        "payload_ref": (None, "a new blob"),
        "payload_details": (None, "00000000 {}"),
        "retry": ({"max_attempts": 2, "max_backoff_s": 77}, {"max_attempts": 3}),
        "timeout_s": (10, 20),
        "labels": ({"team": "mail"}, {}),
    },
    "SchedulePatch": {
        "cron": ("0 9 * * *", "0 10 * * *"),
        "time_zone": ("Asia/Tokyo", "Europe/Berlin"),
        "every_s": (3600, 7200),
        "anchor_at": (in_days(4), in_days(3)),
        "jitter_s": (10, 0),
        "missed_runs": ({"policy": "skip"}, {"starting_deadline_s": 60}),
        "overlap": ("forbid", "allow"),
        "max_concurrency": (2, 3),
        "start_at": (in_days(2), in_days(3)),
        "end_at": (in_days(20), in_days(30)),
        "skip_dates": ([in_days(5)[:10]], []),
        "paused": (True, False),
        "shadow": (True, False),
        "job_template": ({"queue": "patched", "priority": "bulk"}, {"queue": "other"}),
    },
    "QueuePatch": {
        "max_concurrency": (2, 3),
        "max_concurrency_per_key": (1, 2),
        "rate_per_s": (2, 3),
        "rate_per_key_per_s": (2, 3),
        "rate_burst": (2, 3),
        "lease_s": (20, 30),
        "retention_s": (600, 700),
        "weights": ({"critical": 3, "default": 2, "bulk": 1}, {"bulk": 2}),
        "late_after_s": (20, 30),
        "private": (True, False),
        "retry": ({"max_attempts": 2, "max_backoff_s": 77}, {"max_attempts": 3}),
        "retry_on": ([404], [409]),
        "count_every_response": (True, False),
        "connect_when_due": (True, False),
        "fair_keys": (True, False),
        "ordered_keys": (True, False),
        "callback_rewrites": ([{"from": "https://a.test/x", "to": "https://b.test/x"}], []),
    },
    "TenantPatch": {
        "weight": (2, 3),
        "max_concurrency": (2, 3),
        "creates_per_s": (2, 3),
        "max_pending": (2, 3),
        "max_stored_bytes": (2**30, 2**31),
        "max_due_per_minute": (20_000, 30_000),
        "reject_credentials": (True, False),
    },
}
# These fields show in others. The node itself counts a new interval from `start_at`.
SHOWN_AS = {
    "every_s": {"every_s", "anchor_at"},
    "delay_s": {"run_at"},
    "payload_ref": {"payload", "payload_ref"},
    "payload_details": {"labels"},
    "paused": {"paused", "pause"},
}
DERIVED = {"version", "updated_at", "fire_at", "words", "next_runs", "next_runs_local", "warnings", "time_zone_data"}


def fields_at(http: Http, path: str) -> dict[str, Any]:
    found = http.get(path)
    return found.get("settings", found)


@pytest.mark.parametrize("model", [route.body for route in ROUTES if route.method == "PATCH"], ids=lambda model: model.__name__)
def test_setting_one_field_changes_only_that_field(build: Build, node: NodeProcess, http: Http, model: Any) -> None:
    fields = PATCHES[model.__name__]
    assert fields.keys() == set(model.__struct_fields__) - {"name"}  # A schedule cannot be renamed.
    with Client(node.url) as client:
        blob = client.put_blob(b"{}")
    commands, originals = [], {}
    for field, (_, value) in fields.items():
        excluded = ("cron", "time_zone") if field in ("every_s", "anchor_at") else ("every_s", "anchor_at")
        body = {name: old for name, (old, _) in fields.items() if old is not None and name not in excluded}
        if model.__name__ == "JobPatch":
            path = "/v1/jobs/" + http.post("/v1/jobs", body | {"queue": "patched"})["job_id"]
        elif model.__name__ != "SchedulePatch":
            path = f"/v1/{'queues' if model.__name__ == 'QueuePatch' else 'tenants'}/{build.language}-{field.replace('_', '-')}"
            body.pop("ordered_keys" if field == "max_concurrency_per_key" else "", None)  # It allows only one job of a key.
            assert http.call("PUT", path, body).status in (200, 201)
        else:
            path = "/v1/schedules/" + http.post("/v1/schedules", body | {"name": f"{build.language}-{field}"})["name"]
        originals[field] = path, fields_at(http, path)
        text = json.dumps(blob if field == "payload_ref" else value)
        commands.append([model.__name__, path.rpartition("/")[2], field.title().replace("_", ""), text])
    build.call(node.url, *commands)
    for field, (path, before) in originals.items():
        after = fields_at(http, path)
        assert {name for name in before | after if before.get(name) != after.get(name)} - DERIVED == SHOWN_AS.get(field, {field})


def test_the_guides_example_gets_its_callback_and_rejects_invalid_signatures(
    build: Build, node: NodeProcess, http: Http, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    source = tmp_path / {"go": "main.go", "java": "Shop.java"}[build.language]
    (example,) = [path.read_text() for path in (ROOT / "docs/examples/callbacks").glob(f"*.{build.language}")]
    source.write_text(example.replace("9000", str(port)).replace('"hooks"', f'"hooks-{port}"'))
    command = [*QUICK_JVM, "java", source]
    if build.language == "go":
        run(*GO_BUILD, source, cwd=tmp_path)
        command = [tmp_path / "main"]
    secret = http.get("/v1/signing-secrets?host=127.0.0.1")["secrets"][0]["secret"]

    def status_of(signed_body: str, *, age_s: int = 0) -> int:
        sent_at = datetime.now(UTC) - timedelta(seconds=age_s)
        signatures = "v1,b3RoZXI= " + Webhook(secret).sign("id", sent_at, signed_body)
        headers = {"webhook-id": "id", "webhook-timestamp": str(int(sent_at.timestamp())), "webhook-signature": signatures}
        with Http(f"http://127.0.0.1:{port}") as receiver:
            return receiver.call("POST", "/paid", 1, headers=headers).status

    environment = os.environ | {"WHEELSCHED_URL": node.url, "SIGNING_SECRET": secret}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as program:
        try:
            (job,) = wait_until(lambda: http.get(f"/v1/jobs?queue=hooks-{port}&status=SUCCEEDED")["jobs"], timeout_s=120)
            assert [status_of("1"), status_of("2"), status_of("1", age_s=600)] == [200, 401, 401]
        finally:
            program.kill()
        assert [json.loads(line) for line in program.stdout] == [job["payload"], 1]
