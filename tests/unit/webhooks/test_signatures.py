"""Signatures of callbacks, against the reference implementation of Standard Webhooks."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from base64 import b64decode, b64encode
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from standardwebhooks import Webhook

import wheelsched
from wheelsched.webhooks import InvalidSignature, signed, verify

KEY = "job_0123456789abcdef0123456789abcdef@2026-01-03T04:05:06.250Z"
NOW_S = 1_767_413_106
secrets = st.binary(min_size=1, max_size=64).map(lambda key: "whsec_" + b64encode(key).decode())
OLD, NEW = "whsec_b2xk", "whsec_bmV3"
VECTORS = [json.loads(line) for line in (Path(__file__).parents[2] / "vectors/webhooks.jsonl").read_text().splitlines()]


@given(body=st.binary(max_size=2_000), secret=secrets, other=secrets)
def test_what_is_signed_here_is_accepted_by_the_reference_and_the_other_way_round(body: bytes, secret: str, other: str) -> None:
    headers = signed(body, idempotency_key=KEY, at_s=int(time.time()), secrets=[other, secret])
    Webhook(secret).verify(body, headers, json_parse=False)
    Webhook(other).verify(body, headers, json_parse=False)
    assert verify(body, headers, secret).idempotency_key == KEY
    now = datetime.now(UTC)
    theirs = {
        "Webhook-Id": "msg_1",
        "Webhook-Timestamp": str(int(now.timestamp())),
        "Webhook-Signature": Webhook(secret).sign("msg_1", now, body),
    }
    assert verify(body, theirs, [other, secret]).body == body


@pytest.mark.slow
@given(st.data())
def test_each_changed_byte_of_id_time_body_or_signature_is_refused(data: st.DataObject) -> None:
    body = data.draw(st.binary(min_size=1, max_size=50))
    headers = signed(body, idempotency_key=KEY, at_s=NOW_S, secrets=[NEW])
    changed = dict(headers)
    name = data.draw(st.sampled_from(["body", *headers]))
    text = body.decode("latin-1") if name == "body" else headers[name]
    place = data.draw(st.integers(0, len(text) - 1))
    letter = data.draw(st.characters(max_codepoint=255).filter(lambda letter: letter != text[place]))
    text = text[:place] + letter + text[place + 1 :]
    if name == "body":
        body = text.encode("latin-1")
    else:
        changed[name] = text
    with pytest.raises(InvalidSignature):
        verify(body, changed, NEW, now=lambda: NOW_S, tolerance_s=10**12)


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_the_vectors_that_all_sdks_share(vector: dict[str, Any]) -> None:
    arguments = b64decode(vector["body"]), vector["headers"], vector["secrets"]
    if "error" in vector:
        with pytest.raises(InvalidSignature, match=vector["error"]):
            verify(*arguments, now=lambda: vector["now_s"])
    else:
        assert verify(*arguments, now=lambda: vector["now_s"]).idempotency_key == vector["key"]


def test_during_a_rotation_both_secrets_are_good() -> None:
    headers = signed(b"{}", idempotency_key=KEY, at_s=NOW_S, secrets=[NEW, OLD])
    assert headers["webhook-signature"].count("v1,") == 2
    for known in (OLD, NEW, [NEW, OLD], (OLD, "whsec_b3RoZXI=")):
        assert verify(b"{}", headers, known, now=lambda: NOW_S).payload == {}
    with pytest.raises(InvalidSignature, match="no signature matches"):
        verify(b"{}", headers, "whsec_b3RoZXI=", now=lambda: NOW_S)


@pytest.mark.parametrize(("away_s", "good"), [(300, True), (-300, True), (301, False), (-301, False)])
def test_a_time_is_good_for_five_minutes_either_way(away_s: int, good: bool) -> None:
    headers = signed(b"{}", idempotency_key=KEY, at_s=NOW_S + away_s, secrets=[NEW])
    if good:
        verify(b"{}", headers, NEW, now=lambda: NOW_S)
    else:
        with pytest.raises(InvalidSignature, match="check this machine's clock"):
            verify(b"{}", headers, NEW, now=lambda: NOW_S)


@pytest.mark.parametrize("missing", ["webhook-id", "webhook-timestamp", "webhook-signature"])
def test_a_missing_header_is_named(missing: str) -> None:
    headers = signed(b"{}", idempotency_key=KEY, at_s=NOW_S, secrets=[NEW])
    del headers[missing]
    with pytest.raises(InvalidSignature, match=missing):
        verify(b"{}", headers, NEW)


@pytest.mark.parametrize("timestamp", ["", "now", "-5", "1.5", "1e9", "٣", "9" * 5_000, " 1"])
def test_a_time_that_is_none_is_refused(timestamp: str) -> None:
    headers = signed(b"{}", idempotency_key=KEY, at_s=NOW_S, secrets=[NEW]) | {"webhook-timestamp": timestamp}
    with pytest.raises(InvalidSignature, match="not a whole number of seconds"):
        verify(b"{}", headers, NEW)


@pytest.mark.parametrize("secret", ["", "whsec_", "secret", "whsec_?", "c2VjcmV0", []])
def test_a_secret_that_is_none_is_the_callers_mistake(secret: str) -> None:
    with pytest.raises(ValueError, match="secret"):
        verify(b"{}", signed(b"{}", idempotency_key=KEY, at_s=NOW_S, secrets=[NEW]), secret)


def test_what_is_not_signed_is_read_where_it_is_there() -> None:
    headers = signed(b"[1]", idempotency_key=KEY, at_s=NOW_S, secrets=[NEW])
    bare = verify(b"[1]", headers, NEW, now=lambda: NOW_S)
    assert (bare.payload, bare.attempt, bare.fencing_token, bare.deadline) == ([1], None, None, None)
    told = {"Wheelsched-Attempt": "3", "WHEELSCHED-FENCING-TOKEN": "77", "wheelsched-deadline": "2026-01-03T04:05:36.250Z"}
    call = verify(b"[1]", headers | told, NEW, now=lambda: NOW_S)
    assert (call.attempt, call.fencing_token) == (3, 77)
    assert call.deadline == datetime(2026, 1, 3, 4, 5, 36, 250_000, UTC)


def test_a_receiver_needs_nothing_but_the_standard_library() -> None:
    folder = Path(wheelsched.__file__).parent.parent
    code = f"""
import sys
sys.path.insert(0, {str(folder)!r})
import wheelsched.webhooks
print({{name.partition(".")[0] for name in sys.modules}} - {{*sys.stdlib_module_names, "__main__"}})
"""
    loaded = subprocess.run([sys.executable, "-I", "-S", "-c", code], capture_output=True, text=True)
    assert loaded.stdout == "{'wheelsched'}\n", loaded.stderr


def test_the_receiver_of_the_guide_works(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    page = (Path(wheelsched.__file__).parents[1] / "docs/guides/callbacks.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec(page.split("```python\n")[1].split("```")[0], names)
    monkeypatch.setenv("SIGNING_SECRET", NEW)
    headers = signed(b'{"to": "ada"}', idempotency_key=KEY, at_s=int(time.time()), secrets=[NEW])
    assert names["receive"](b'{"to": "ada"}', headers) == 204
    assert capsys.readouterr().out == KEY + """ b'{"to": "ada"}'\n"""
    assert names["receive"](b'{"to": "eve"}', headers) == 401
