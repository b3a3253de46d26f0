"""User text cannot control the terminal or reorder a line, whichever way a command prints it."""

from __future__ import annotations

import json
import os
import sys
import tty
from pathlib import Path

import pytest

from tests.harness.commands import Call, ScriptedNode, problem
from wheelsched.cli.shared.output import Output

TRICKY = "é\u202e001\u2066\u200f\x9b2J\x1b[2J\x7f\r\u2028\U000e0041\nerror: forged"
JOB = {"job_id": "job_1", "queue": "q", "status": "DEAD", "fire_at": "2026-01-01T00:00:00Z", "attempt": 1, "priority": "default"}


def assert_harmless(text: str) -> None:
    assert "202e" in text
    assert all(line.isprintable() and not line.startswith("error: forged") for line in text.split("\n"))


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_document_is_escaped_and_parses_to_the_same_values(call: Call, fake: ScriptedNode, options: tuple[str, ...]) -> None:
    job = JOB | {"payload": {TRICKY: [TRICKY, "\ud800", "\\\u202e"]}}
    fake.answers["GET", "/v1/jobs/job_1"] = (200, job)
    _, out, _ = call("jobs", "get", "job_1", "--url", fake.url, *options)
    assert_harmless(out)
    assert json.loads(out) == job and "é" in out


def test_every_character_survives_in_a_document_and_none_is_unprintable(capsys: pytest.CaptureFixture[str]) -> None:
    text = "".join(chr(code) for code in (*range(0xD800), *range(0xE000, 0x10000), *range(0xE0000, 0xE0200)))
    Output(as_json=True).document(text)
    out = capsys.readouterr().out
    assert out.removesuffix("\n").isprintable() and json.loads(out) == text


def test_tables_and_lines_are_escaped(call: Call, fake: ScriptedNode) -> None:
    found = {"jobs": [JOB | {"payload_preview": TRICKY}], "is_exact": True, "next_cursor": None}
    fake.answers["GET", "/v1/jobs:search"] = (200, found)
    assert_harmless(call("jobs", "search", "key", "--url", fake.url)[1])
    fake.answers["POST", "/v1/jobs:cancel"] = (200, {"matched": 2, "is_exact": True, "changed": 0, "refused": {}, "next_cursor": None})
    fake.answers["DELETE", "/v1/jobs/job_1"] = (409, problem("job-finished", 409, TRICKY))
    assert_harmless("".join(call("jobs", "cancel", "job_1", "job_2", "--url", fake.url)[1:]))


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_errors_are_escaped(call: Call, fake: ScriptedNode, options: tuple[str, ...]) -> None:
    fake.answers["DELETE", "/v1/queues/q"] = (409, problem("queue-in-use", 409, TRICKY))
    code, _, err = call("queues", "delete", "q", "--url", fake.url, *options)
    assert code == 4
    assert_harmless(err)
    assert not options or json.loads(err)["error"]["detail"].endswith(TRICKY)
    assert_harmless(call("queues", "delete", "q", TRICKY.partition("\n")[0], *options)[2])


def test_a_blob_is_escaped_on_a_terminal_and_exact_elsewhere(
    call: Call, fake: ScriptedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blob, file = "a\u202e\x1b[2J".encode() + b"\x9b\n", tmp_path / "blob"
    fake.answers["GET", "/v1/blobs/blob_1"] = (200, blob)
    call("blobs", "get", "blob_1", file, "--url", fake.url)
    assert file.read_bytes() == blob
    reader, writer = os.openpty()
    tty.setraw(writer)
    with os.fdopen(reader, "rb") as screen, os.fdopen(writer, "w") as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        call("blobs", "get", "blob_1", "--url", fake.url)
        assert screen.readline() == rb"a\u202e\x1b[2J\x9b" + b"\n"
