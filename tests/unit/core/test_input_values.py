"""Values and files given to commands and settings: read as they were meant, or rejected with the cause."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.commands import Call, ScriptedNode
from tests.harness.serving import serving
from wheelsched.cluster.transport.setup import read_secret
from wheelsched.core.text_files import MIB, TextFileReadError, read_text
from wheelsched.core.yaml_documents import load_yaml
from wheelsched.runtime.config import data_dir, load_settings

JOB = {"job_id": "job_1", "queue": "q", "status": "QUEUED", "fire_at": "2026-01-01T00:00:00Z", "version": 1}
TOKEN = "an-example-and-not-a-real-token-0123456789"
CLUSTER = """\
  nodes:
    - {id: n1, http: "127.0.0.1:8081", peer: "127.0.0.1:7081"}
    - {id: n2, http: "127.0.0.1:8082", peer: "127.0.0.1:7082"}
    - {id: n3, http: "127.0.0.1:8083", peer: "127.0.0.1:7083"}
"""


class Create:
    """Run `jobs create` against a scripted node."""

    def __init__(self, call: Call, fake: ScriptedNode) -> None:
        self._call, self._fake = call, fake
        fake.answers["POST", "/v1/jobs"] = (201, JOB)

    def sent(self, *options: object) -> Any:
        code, _, err = self._call("jobs", "create", "q", *options, "--url", self._fake.url)
        assert code == 0, err
        return self._fake.asked[-1][2]

    def error(self, *options: object) -> str:
        code, _, err = self._call("jobs", "create", "q", *options, "--url", self._fake.url)
        assert code == 2 and not self._fake.asked
        return " ".join(err.split())


@pytest.fixture
def create(call: Call, fake: ScriptedNode) -> Create:
    return Create(call, fake)


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path / "input"


# Durations and timestamps


@pytest.mark.parametrize(
    ("text", "seconds"), [("90", 90), ("1h30m", 5_400), ("1h 30m", 5_400), ("1m30", 90), ("1.1h", 3_960), ("250ms", 0.25)]
)
def test_a_duration_is_read_exactly(create: Create, text: str, seconds: float) -> None:
    assert create.sent("--delay", text)["delay_s"] == seconds


@pytest.mark.parametrize(("text", "cause"), [("1h30", "did you mean 1h30m?"), ("1d12", "did you mean 1d12h?"), ("1 30", "not a duration")])
def test_a_bare_number_after_hours_or_days_is_rejected(create: Create, text: str, cause: str) -> None:
    assert cause in create.error("--delay", text)


@pytest.mark.parametrize(
    ("text", "sent"),
    [
        ("2027-01-05T09:00:00+0530", "2027-01-05T03:30:00Z"),
        ("2027-01-05 09:00:00+01", "2027-01-05T08:00:00Z"),
        ("2027-01-05T09:00Z", "2027-01-05T09:00:00Z"),
        ("2027-01-05 09:00:00 +0100", "2027-01-05T08:00:00Z"),
        ("2027-01-05 09:00:00.5 UTC", "2027-01-05T09:00:00.500Z"),
    ],
)
def test_a_command_accepts_any_timestamp_with_an_offset(create: Create, text: str, sent: str) -> None:
    assert create.sent("--at", text)["run_at"] == sent


@pytest.mark.parametrize(
    ("text", "cause"),
    [("2027-01-05 09:00", "has no UTC offset"), ("2027-01-05", "has no time"), ("2027-01-05+01:00", "is not a timestamp")],
)
def test_a_command_says_what_a_timestamp_lacks(create: Create, text: str, cause: str) -> None:
    assert cause in create.error("--at", text)


async def test_the_api_says_what_a_timestamp_lacks() -> None:
    async with serving() as api:
        for text, cause in (
            ("2027-01-05T09:00:00+0530", "lacks the colon in its offset; write 2027-01-05T03:30:00Z"),
            ("2027-01-05T09:00Z", "lacks the seconds; write 2027-01-05T09:00:00Z"),
            ("2027-01-05 09:00", "lacks the seconds and a UTC offset"),
        ):
            answer = await api.call("POST", "/v1/jobs", json.dumps({"queue": "q", "run_at": text}).encode())
            assert answer.status == 400 and cause in answer.json["detail"]


# Tasks, payloads and jobs


def test_tasks_keep_the_values_of_a_payload(create: Create, file: Path) -> None:
    file.write_text(
        "ship:\n  payload:\n    postcode: 01234\n    country: NO\n    pickup: 12:30\n    phone: +4930123\n    on: [1, False, ~]\n"
    )
    payload = {"postcode": "01234", "country": "NO", "pickup": "12:30", "phone": "+4930123", "on": [1, False, None]}
    assert create.sent("--tasks", f"@{file}")["tasks"] == {"ship": {"payload": payload}}


def test_tasks_keep_anchors_and_yaml_numbers_in_options(create: Create) -> None:
    tasks = create.sent("--tasks", "{a: &slow {timeout_s: 1_800, retry: {initial_backoff_s: .5}}, b: {<<: *slow, timeout_s: 5}}")["tasks"]
    assert tasks == {
        "a": {"timeout_s": 1_800, "retry": {"initial_backoff_s": 0.5}},
        "b": {"timeout_s": 5, "retry": {"initial_backoff_s": 0.5}},
    }


@pytest.mark.parametrize(
    ("option", "text", "cause"),
    [
        ("--tasks", "charge: {payload: 1}\nship: {}\ncharge: {payload: 2}\n", "line 3: the key 'charge' appears twice, first on line 1"),
        ("--tasks", '{"a": {}, "a": {}}', "the key 'a' appears twice"),
        ("--tasks", "a:\n---\nb:\n", "line 3: a second YAML document"),
        ("--tasks", "a: &a {payload: *a}", "line 1: not YAML (the alias *a has no complete anchor"),
        ("--payload", '{"to": 1, "to": 2}', "the key 'to' appears twice"),
        ("--payload", '{"to":\n "Z\udcfcrich"}', "line 2: byte 0xFC is not UTF-8"),
    ],
)
def test_a_file_that_would_lose_a_value_is_rejected(create: Create, file: Path, option: str, text: str, cause: str) -> None:
    file.write_bytes(text.encode("utf-8", "surrogateescape"))
    assert cause in create.error(option, f"@{file}")


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ('[\n  {"queue": "mail"},\n  {"queue": "reports"}\n]\n', ["k-2", "k-3"]),
        ('[{"queue": "mail"}, {"queue": "reports"}]', ["k-1", "k-2"]),
        ('{\n  "queue": "mail"\n}\n{\n  "queue": "reports"\n}\n', ["k-1", "k-4"]),
        ('{"queue": "mail",\n "payload": 1}\n{"queue": "reports"}\n', ["k-1", "k-3"]),
    ],
)
def test_jobs_may_be_an_array_or_indented_objects(call: Call, fake: ScriptedNode, file: Path, text: str, keys: list[str]) -> None:
    fake.answers["POST", "/v1/jobs:batch"] = (200, {"results": [{"status": 201, "job": JOB}] * 2})
    file.write_text(text)
    assert call("jobs", "create", "--from", file, "--key", "k", "--url", fake.url)[0] == 0
    assert [(job["queue"], job["idempotency_key"]) for job in fake.asked[-1][2]["jobs"]] == list(
        zip(("mail", "reports"), keys, strict=True)
    )


def test_a_stray_byte_in_a_job_is_named(call: Call, fake: ScriptedNode, file: Path) -> None:
    file.write_bytes(b'{"queue": "a"}\n{"queue": "\xe9"}\n')
    code, _, err = call("jobs", "create", "--from", file, "--url", fake.url)
    assert code == 2 and "input:2: byte 0xE9 is not UTF-8" in err and not fake.asked


# Tokens and secrets


@pytest.mark.parametrize("text", [f"\ufeff{TOKEN}\r\n", f"{TOKEN} \n", f"  \n{TOKEN}\n"])
def test_a_token_file_may_have_a_mark_and_spaces(create: Create, fake: ScriptedNode, file: Path, text: str) -> None:
    file.write_bytes(text.encode())
    create.sent("--token-file", file)
    assert fake.asked[-1][3]["Authorization"] == f"Bearer {TOKEN}"


def test_a_secret_loses_its_byte_order_mark_but_random_bytes_stay(file: Path) -> None:
    file.write_bytes(f"\ufeff{TOKEN}\r\n".encode())
    assert read_secret(str(file)) == TOKEN.encode()
    for random in (b"\xff\xfe" + bytes(range(200, 230)), b"a\0b\r\n" + bytes(range(100, 130))):
        file.write_bytes(random)
        assert read_secret(str(file)) == random


async def test_a_request_body_may_start_with_a_byte_order_mark() -> None:
    async with serving() as api:
        answer = await api.call("POST", "/v1/jobs", b'\xef\xbb\xbf{"queue":"mail"}')
        assert (answer.status, answer.json["queue"]) == (201, "mail")


# Settings


def test_a_tilde_in_settings_is_the_home_directory(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    file.write_text("node:\n  data_dir: ~/wheelsched\n")
    assert data_dir(load_settings(file, environment={})) == Path("/home/ada/wheelsched")


@pytest.mark.parametrize("null", ["null", "~"])
def test_null_in_settings_is_no_value(file: Path, null: str) -> None:
    file.write_text(f"node: {{data_dir: {null}, id: 'null'}}\nhttp: {{port: {null}}}\ncluster: {{secret_file: {null}}}\n")
    assert load_settings(file, environment={}) == load_settings(environment={}, overrides={"node.id": "null"})


@pytest.mark.parametrize(("value", "directory"), [("~/data/{id}", "~"), ("null", "null")])
def test_data_under_a_name_that_used_to_be_literal_is_not_abandoned(file: Path, value: str, directory: str) -> None:
    Path(directory).mkdir()
    file.write_text(f"node:\n  data_dir: {value}\n")
    assert data_dir(load_settings(file, environment={})).parts[0] == directory


def test_settings_accept_durations_and_timestamps_as_commands_do(file: Path) -> None:
    file.write_text("http: {drain_s: 1m30s}\nscheduler: {loop_lag_max_ms: 2s}\nclock: {kind: virtual, start: 2027-01-05 09:00+01}\n")
    settings = load_settings(file, environment={})
    assert (settings.http.drain_s, settings.scheduler.loop_lag_max_ms, settings.clock.start) == (90, 2_000, "2027-01-05T08:00:00Z")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("node:\n  data_dir: ${HOME}/x\n", "input:2: node.data_dir contains ${HOME}, but variables are not expanded"),
        ("node:\n  data_dir: input\n", "input:2: node.data_dir input is a file"),
        ("cluster:\n  secret_file: not-there\n" + CLUSTER, "input:2: cluster.secret_file not-there cannot be read"),
        ("cluster:\n  tls: {cert_file: a, key_file: b, ca_file: c}\n" + CLUSTER, "input:2: cluster.tls.ca_file c cannot be used"),
        ("scheduler:\n  time_zone_dir: not-there\n", "input:2: scheduler.time_zone_dir not-there cannot be used"),
        ("node: {id: a}\n---\nhttp: {port: 1}\n", "input:3: a second YAML document starts here"),
    ],
)
def test_config_check_rejects_what_would_not_start(call: Call, file: Path, text: str, cause: str) -> None:
    file.write_text(text)
    code, _, err = call("config", "check", file)
    assert code == 2 and cause in err


# The shared readers


def test_a_file_has_a_size_limit() -> None:

    assert len(read_text(io.BytesIO(b"x" * MIB), bytes_max=MIB)) == MIB
    with pytest.raises(TextFileReadError, match="larger than the limit of 1 MiB"):
        read_text(io.BytesIO(b"x" * (MIB + 1)), bytes_max=MIB)


def test_yaml_has_lines_custom_tags_on_request_and_a_limit_on_aliases() -> None:

    text = "# a template\nArn: !GetAtt Function.Arn\nName: !Join ['-', [!Ref 012, b]]\n"
    ((line, value),) = load_yaml(text, tags=lambda tag, content: {tag: content})
    assert value == {"Arn": {"!GetAtt": "Function.Arn"}, "Name": {"!Join": ["-", [{"!Ref": "012"}, "b"]]}}
    assert (line, value.lines) == (2, {"Arn": 2, "Name": 3})
    with pytest.raises(TextFileReadError, match="line 2: the YAML tag !GetAtt is not supported"):
        load_yaml(text)
    doubling = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60))
    with pytest.raises(TextFileReadError, match="aliases expand to more than 1,000,000 values"):
        load_yaml(doubling)
