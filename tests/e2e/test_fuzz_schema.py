"""`/openapi.json` against the node: made-up requests, good and bad, for every call, and the answers against what is documented."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from http_calls import Http

from tests.harness.process import MakeNode, size
from tests.harness.seeds import fresh_seed
from wheelsched.core.tokens import new_token

EXAMPLES = size("E2E_SCHEMA_EXAMPLES", 5)
# `make release-check` adds the coverage phase, which tries each field's bounds and wrong types in turn, and the phases that are random.
PHASES = "examples,coverage,fuzzing,stateful" if os.environ.get("E2E_SCHEMA_EXAMPLES") else "examples"
FOLDER = Path(__file__).parent / "schema"
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance,"
    "negative_data_rejection,unsupported_method,allow_header_conformance"
)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_answers_are_as_documented_whatever_is_sent(make_node: MakeNode, tmp_path: Path) -> None:
    """No 5xx but 503; statuses, types and bodies as documented; what the schema forbids is refused, a call without a token included. A
    traceback in the log fails the test as well (see `make_node`)."""
    token, file = new_token(), tmp_path / "admin-token"
    file.write_text(token)
    # Callbacks and sinks get made-up URLs. With a proxy on a closed loopback port, none of them is looked up or dialled.
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": file, "executor.proxy": "http://127.0.0.1:1"})
    node.start()
    seed = size("E2E_SCHEMA_SEED", fresh_seed(10**6))
    command = [
        sys.executable,
        "-m",
        "schemathesis.cli",
        "--config-file",
        str(FOLDER / "schemathesis.toml"),
        "run",
        f"{node.url}/openapi.json",
        "--seed",
        str(seed),
        "--max-examples",
        str(EXAMPLES),
        "--phases",
        PHASES,
        "--checks",
        CHECKS,
        "--header",
        f"Authorization: Bearer {token}",
        "--request-timeout",
        "30",
        "--continue-on-failure",
        "--no-color",
        "--no-shrink",
        "--warnings",
        "off",
    ]
    run = subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(FOLDER)}, capture_output=True, text=True, check=False)
    print(run.stdout)
    assert run.returncode == 0, f"seed {seed}\n{run.stderr}"
    with Http(node.url) as http:
        assert http.get("/readyz")["ready"]


@pytest.mark.parametrize(
    ("path", "body", "pointer"),
    [
        # A tag of the wrong type: found by the run above, once a 500.
        ("/v1/jobs", {"queue": "mail", "timing": {"class": 5}}, "/timing/class"),
        ("/v1/jobs", {"queue": "mail", "timing": {"class": None}}, "/timing/class"),
        ("/v1/jobs", {"queue": "mail", "target": {"type": []}}, "/target/type"),
    ],
)
def test_what_was_once_a_500_is_a_400_with_its_place(path: str, body: object, pointer: str, http: Http) -> None:
    answer = http.call("POST", path, body)
    assert (answer.status, [fault["pointer"] for fault in answer.body["errors"]]) == (400, [pointer])
