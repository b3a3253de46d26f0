"""Claims, attempts and hanging up over HTTP."""

from __future__ import annotations

import ctypes
import json
import socket
import struct
from typing import Any

import msgspec
import pytest

from tests.harness.serving import NOW_MS, ServedNode, on_both_loops, serving
from wheelsched.api import keepalive
from wheelsched.api.handlers import attempts
from wheelsched.api.handlers.attempts import _cut_error
from wheelsched.core.ids import format_token
from wheelsched.core.schemas.attempts import Claimed, CompletionResults, HeartbeatResults
from wheelsched.node.status import node_status


async def test_a_claimed_job_has_the_fields_of_the_contract() -> None:
    async with serving() as api:
        answer = await api.call(
            "POST", "/v1/jobs", b'{"queue":"mail","payload": {"a" :1} ,"labels":{"k":"v"},"delay_s":0.25,"timeout_s":1.5}'
        )
        job = answer.json
        await api.node.time_travel.advance(NOW_MS + 250)
        claimed = await api.call("POST", "/v1/queues/mail:claim", {"max": 10, "lease_s": 45, "wait_s": 20, "worker": "host-7"})
        assert b'"payload":{"a" :1},' in claimed.body
        (item,) = claimed.json["jobs"]
        token = item.pop("lease_token")
        assert token.startswith("att_") and len(token) == 60
        assert item == {
            "job_id": job["job_id"],
            "queue": "mail",
            "attempt": 1,
            "lease_expires_at": "2027-01-15T08:00:45.250Z",
            "idempotency_key": f"{job['job_id']}@2027-01-15T08:00:00.250Z",
            "fencing_token": 1,
            "payload": {"a": 1},
            "run_at": "2027-01-15T08:00:00.250Z",
            "fire_at": "2027-01-15T08:00:00.250Z",
            "timeout_s": 1.5,
            "max_attempts": 6,
            "defaulted": ["retry"],
            "labels": {"k": "v"},
        }
        msgspec.json.decode(claimed.body, type=Claimed)
        running = (await api.call("GET", f"/v1/jobs/{job['job_id']}")).json
        assert (running["status"], running["attempt"], running["started_at"]) == ("RUNNING", 1, "2027-01-15T08:00:00.250Z")


async def test_claims_take_what_they_ask_for() -> None:
    async with serving() as api:
        assert await api.claim() == []
        for queue in ("a", "b", "b"):
            await api.create(queue=queue)
        answer = await api.call("POST", "/v1/claims", {"queues": ["b", "a", "b"], "max": 2})
        assert [job["queue"] for job in answer.json["jobs"]] == ["b", "b"]
        assert len(await api.claim("a")) == 1
        assert (await api.call("POST", "/v1/queues/a:claim")).json == {"jobs": []}


@pytest.mark.parametrize(
    ("path", "body", "pointer"),
    [
        ("/v1/queues/mail:claim", {"max": 0}, "/max"),
        ("/v1/queues/mail:claim", {"max": 101}, "/max"),
        ("/v1/queues/mail:claim", {"max": True}, "/max"),
        ("/v1/queues/mail:claim", {"lease_s": 0.5}, "/lease_s"),
        ("/v1/queues/mail:claim", {"lease_s": 43_201}, "/lease_s"),
        ("/v1/queues/mail:claim", {"wait_s": 60.5}, "/wait_s"),
        ("/v1/queues/mail:claim", {"wait_s": -1}, "/wait_s"),
        ("/v1/queues/mail:claim", {"worker": ""}, "/worker"),
        ("/v1/queues/mail:claim", {"worker": "a b"}, "/worker"),
        ("/v1/queues/mail:claim", {"queues": ["a"]}, "/queues"),
        ("/v1/queues/a%2Fb:claim", {}, ""),
        ("/v1/queues/q%3Aclaim:claim", {}, ""),
        ("/v1/queues/%C3%BC:claim", {}, ""),
        ("/v1/queues/..:claim", {}, ""),
        ("/v1/queues/%00:claim", {}, ""),
        ("/v1/claims", {}, "/queues"),
        ("/v1/claims", {"queues": []}, "/queues"),
        ("/v1/claims", {"queues": ["a", "b/c"]}, "/queues/1"),
        ("/v1/claims", {"queues": ["a", 5]}, "/queues/1"),
    ],
)
async def test_a_bad_claim_is_told_its_fault(path: str, body: dict[str, Any], pointer: str) -> None:
    async with serving() as api:
        answer = await api.call("POST", path, body)
        assert answer.status == 400 and answer.pointers == [pointer], answer.body


async def test_heartbeats() -> None:
    async with serving() as api:
        job = await api.create()
        (claimed,) = await api.claim(lease_s=30)
        path = f"/v1/attempts/{claimed['lease_token']}:heartbeat"
        await api.node.time_travel.advance(NOW_MS + 10_000)
        assert (await api.call("POST", path)).json == {"lease_expires_at": "2027-01-15T08:00:40Z", "cancel_requested": False}
        beat = await api.call("POST", path, b'{"lease_s":60,"progress":{"n" : 1e400}}')
        assert beat.json["lease_expires_at"] == "2027-01-15T08:01:10Z"
        shown = await api.call("GET", f"/v1/jobs/{job['job_id']}")
        assert b'"progress":{"n" : 1e400}' in shown.body
        for size, status in ((4_096, 200), (4_097, 413)):
            answer = await api.call("POST", path, b'{"progress":"%b"}' % (b"x" * (size - 2)))
            assert answer.status == status
        assert (await api.call("POST", path, {"lease_s": 50_000})).json["detail"] == (
            "lease_s 50000 is above 43200; send heartbeats to extend the lease instead"
        )


@pytest.mark.parametrize("verb", ["heartbeat", "complete", "release"])
async def test_a_token_that_is_not_the_current_attempt_is_stale(verb: str) -> None:
    async with serving() as api:
        await api.create(retry={"initial_backoff_s": 0, "max_backoff_s": 0})
        (old,) = await api.claim()
        await api.node.time_travel.advance(NOW_MS + 46_000)
        (new,) = await api.claim()
        body = {"outcome": "succeeded"} if verb == "complete" else {}
        for token in (old["lease_token"], "att_x", "x", "att_" + "0" * 46, format_token(b"\xff" * 16, 1, 1), "%20"):
            answer = await api.call("POST", f"/v1/attempts/{token}:{verb}", body)
            assert (answer.status, answer.json["code"]) == (409, "stale-lease"), token
        assert (await api.call("POST", f"/v1/attempts/{new['lease_token']}:{verb}", body)).status == 200


async def test_completions() -> None:
    async with serving() as api:
        for outcome, status in (("succeeded", "SUCCEEDED"), ("fatal_failure", "DEAD"), ("cancelled", "CANCELLED")):
            job = await api.create(queue=outcome)
            (claimed,) = await api.claim(outcome)
            path = f"/v1/attempts/{claimed['lease_token']}:complete"
            for _ in range(2):
                answer = await api.call("POST", path, {"outcome": outcome, "error": "e", "result": [1]})
                assert answer.json == {"job_id": job["job_id"], "status": status}
            assert (await api.call("POST", path, {"outcome": "retryable_failure"})).status == 409
        await api.create()
        (claimed,) = await api.claim()
        answer = await api.call(
            "POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "retryable_failure", "retry_after_s": 2.5}
        )
        assert (answer.json["status"], answer.json["next_attempt_at"]) == ("RETRYING", "2027-01-15T08:00:02.500Z")


@pytest.mark.parametrize(
    ("body", "status", "pointer"),
    [
        (b"{}", 400, "/outcome"),
        (b'{"outcome":"done"}', 400, "/outcome"),
        (b'{"outcome":"succeeded","error":5}', 400, "/error"),
        (b'{"outcome":"succeeded","error":null}', 200, ""),
        (b'{"outcome":"succeeded","error":["x"]}', 400, "/error"),
        (b'{"outcome":"retryable_failure","retry_after_s":-1}', 400, "/retry_after_s"),
        (b'{"outcome":"succeeded","x":1}', 400, "/x"),
        (b'{"outcome":"succeeded","result":"%b"}' % (b"x" * 65_535), 413, "/result"),
        (b'{"outcome":"succeeded","result":"%b"}' % (b"x" * 65_534), 200, ""),
    ],
)
async def test_a_bad_completion_is_told_its_fault(body: bytes, status: int, pointer: str) -> None:
    async with serving() as api:
        await api.create()
        (claimed,) = await api.claim()
        answer = await api.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", body)
        assert answer.status == status
        if pointer:
            assert answer.pointers == [pointer]


@pytest.mark.parametrize(
    "error",
    [
        b'"short \\u0000 \\ud800"',
        b'{"code" : "x"}',
        b'"%b"' % (b"x" * 10_000),
        '"{}"'.format("\u20ac" * 5_000).encode(),
        b'"%b"' % (b"\\n" * 5_000),
        b'{"code":"x","trace":"%b","n":12345678901234567890}' % (b"y\\n" * 9_000),
        b'{"a":[%b]}' % b",".join([b"1"] * 5_000),
        b'{"a":"%b","b":"%b"}' % (b"x" * 5_000, b"y" * 4_000),
        b'"%b"' % (b"\\ud800" * 3_000),
    ],
)
async def test_an_error_is_kept_or_cut_to_4_kib_of_json(error: bytes) -> None:
    async with serving() as api:
        job = await api.create()
        (claimed,) = await api.claim()
        answer = await api.call(
            "POST", f"/v1/attempts/{claimed['lease_token']}:complete", b'{"outcome":"fatal_failure","error":%b}' % error
        )
        assert answer.status == 200, answer.body
        shown = (await api.call("GET", f"/v1/jobs/{job['job_id']}")).body
        kept = shown[shown.index(b'"last_error":') + 13 : -1]
        if len(error) <= 4_096:
            assert kept == error
        else:
            assert 4_000 < len(kept) <= 4_096
            value, cut = json.loads(error), json.loads(kept)
            if isinstance(cut, dict):
                assert set(cut) == set(value) and cut.get("n") == value.get("n")


@pytest.mark.parametrize(
    ("error", "start"),
    [
        (b'{"message": "not prime", "n": %b}' % (b"7" * 5_000), b'"{\\"message\\": \\"not prime'),
        (b'{"n": 1e999, "message": "\\ud83d %b"}' % (b"x" * 5_000), b'{"n":1e999,"message":"\\ud83d xxx'),
        (b'{"\\ud83d": [-1e999, "\\ud83d"], "m": "%b"}' % (b"x" * 5_000), b'{"\\ud83d":[-1e999,"\\ud83d"],"m":"xxx'),
        (b'{"n": 1e999, "message": "%b"}' % (b"x" * 5_000), b'{"n":1e999,"message":"xxx'),
    ],
    ids=["long integer", "huge number and half a pair", "nested", "huge number"],
)
async def test_a_cut_error_stays_json_whatever_numbers_it_holds(error: bytes, start: bytes) -> None:
    async with serving() as api:
        job = await api.create()
        (claimed,) = await api.claim()
        body = b'{"outcome":"fatal_failure","error":%b}' % error
        assert (await api.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", body)).status == 200
        assert b'"last_error":' + start in (await api.call("GET", f"/v1/jobs/{job['job_id']}")).body
        events = json.loads((await api.call("GET", "/v1/events")).body, parse_constant=pytest.fail)
        assert len(events["events"]) >= 3


async def test_an_error_that_is_a_long_number_is_rejected() -> None:
    async with serving() as api:
        await api.create()
        (claimed,) = await api.claim()
        body = b'{"outcome":"fatal_failure","error":%b}' % (b"7" * 5_000)
        answer = await api.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", body)
        assert (answer.status, answer.pointers) == (400, ["/error"])


@pytest.mark.parametrize("members", [100, 600, 30_000])
def test_cutting_a_large_error_encodes_it_only_a_few_times(members: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop waits for the cut, so its work must not grow with the number of fields times the error's size."""
    error = json.dumps({f"field_{number}": "is missing " * (60_000 // members) for number in range(members)}).encode()
    encode, sizes = attempts.encode, []

    def counting_encode(value):
        sizes.append(len(encoded := encode(value)))
        assert sum(sizes) < 4 * len(error) and len(sizes) < 3_000
        return encoded

    monkeypatch.setattr(attempts, "encode", counting_encode)
    assert len(_cut_error(error)) <= 4_096
    assert sizes


async def test_a_release_gives_the_job_back_uncounted() -> None:
    async with serving() as api:
        job = await api.create()
        (claimed,) = await api.claim()
        path = f"/v1/attempts/{claimed['lease_token']}:release"
        assert (await api.call("POST", path)).json == {"job_id": job["job_id"], "status": "QUEUED"}
        assert (await api.call("POST", path)).json["code"] == "stale-lease"
        (again,) = await api.claim()
        assert again["attempt"] == 1 and again["fencing_token"] > claimed["fencing_token"]
        await api.call("DELETE", f"/v1/jobs/{job['job_id']}")
        assert (await api.call("POST", f"/v1/attempts/{again['lease_token']}:release")).json["status"] == "CANCELLED"


async def test_batches_of_heartbeats_and_completions() -> None:
    async with serving() as api:
        for _ in range(3):
            await api.create()
        a, b, c = (job["lease_token"] for job in await api.claim(max=3))
        beats = [{"token": a}, {"token": "x"}, {"token": b, "lease_s": 100, "progress": 1}, {"token": c, "lease_s": 0}, 5, {"lease_s": 5}]
        answer = await api.call("POST", "/v1/attempts:heartbeat", {"heartbeats": beats})
        results = answer.json["results"]
        assert [result["status"] for result in results] == [200, 409, 200, 400, 400, 400]
        assert results[0] == {"status": 200, "lease_expires_at": "2027-01-15T08:00:45Z", "cancel_requested": False}
        assert results[2]["lease_expires_at"] == "2027-01-15T08:01:40Z" and results[1]["problem"]["code"] == "stale-lease"
        msgspec.json.decode(answer.body, type=HeartbeatResults)
        ends = [
            {"token": a, "outcome": "succeeded"},
            {"token": b, "outcome": "retryable_failure", "retry_after_s": 1},
            {"token": a, "outcome": "succeeded"},
            {"token": "x", "outcome": "succeeded"},
            {"token": c},
            {"token": c, "outcome": "fatal_failure", "error": 1},
        ]
        before = api.node.proposals
        answer = await api.call("POST", "/v1/attempts:complete", {"completions": ends})
        results = answer.json["results"]
        assert [result["status"] for result in results] == [200, 200, 200, 409, 400, 400]
        assert [result.get("job_status") for result in results[:3]] == ["SUCCEEDED", "RETRYING", "SUCCEEDED"]
        assert results[1]["next_attempt_at"] == "2027-01-15T08:00:01Z" and api.node.proposals == before + 1
        msgspec.json.decode(answer.body, type=CompletionResults)
        for path, field in (("heartbeat", "heartbeats"), ("complete", "completions")):
            for bad in ([], {}):
                assert (await api.call("POST", f"/v1/attempts:{path}", {field: bad})).pointers == [f"/{field}"]


# --- waiting and hanging up -----------------------------------------------------------------------------------------------------


@on_both_loops
async def test_a_claim_waits_for_the_first_job() -> None:
    async with serving() as api:
        wire = await api.waiting_claim()
        job = await api.create()
        assert [item["job_id"] for item in (await wire.answer()).json["jobs"]] == [job["job_id"]]


@pytest.mark.parametrize("how", ["close", "reset", "half_close"])
@on_both_loops
async def test_a_client_that_hangs_up_while_it_waits_cancels_the_claim(how: str) -> None:
    async with serving() as api:
        wire = await api.waiting_claim()
        if how == "close":
            wire.close()
        elif how == "reset":
            wire.reset()
        else:
            wire.writer.write_eof()
        await api.node.given_back_event.wait()
        assert api.node.cancelled_claims == 1
        job = await api.create()
        assert [item["job_id"] for item in await api.claim()] == [job["job_id"]]


@pytest.mark.parametrize("how", ["close", "reset"])
@pytest.mark.parametrize("connection", ["keep-alive", "close"])
@on_both_loops
async def test_closing_after_the_response_leaves_the_job_with_its_worker(connection: str, how: str) -> None:
    """A proxy such as HAProxy resets its connection after it has delivered the response."""
    async with serving() as api:
        await api.create()
        wire = await api.wire()
        wire.request("POST", "/v1/queues/mail:claim", b'{"wait_s":5}', Connection=connection)
        (job,) = (await wire.answer()).json["jobs"]
        getattr(wire, how)()
        await api.server.wait_without_connections()
        assert api.node.given_back == []
        assert (await api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})).status == 200


@pytest.mark.slow
@pytest.mark.linux
async def test_a_worker_whose_host_vanished_is_offered_no_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "KEEPALIVE_IDLE_S", 1)
    monkeypatch.setattr(keepalive, "KEEPALIVE_PROBE_COUNT", 1)
    async with serving() as api:
        alive, vanished = await api.waiting_claim(), await api.waiting_claim()
        # A socket filter of one instruction, "return 0", makes the client's kernel drop every packet (SO_ATTACH_FILTER).
        program = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
        vanished.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(program)))
        await api.node.given_back_event.wait()
        assert (api.node.cancelled_claims, node_status(api.node.direct.node)["waiters"]) == (1, 1)
        await api.create()
        assert len((await alive.answer()).json["jobs"]) == 1


@pytest.mark.slow
@on_both_loops
async def test_a_large_answer_that_is_not_read_goes_back() -> None:
    """More than socket buffers hold: the server waits for the client to read, and the client goes away instead."""
    async with serving() as api:
        batch = {"jobs": [{"queue": "mail", "payload": "x" * 60_000}] * 100}
        assert (await api.call("POST", "/v1/jobs:batch", batch)).status == 200
        wire = await api.wire()
        wire.writer.transport.pause_reading()
        wire.request("POST", "/v1/queues/mail:claim", b'{"max":100}')
        while not (await api.call("GET", "/v1/jobs?status=RUNNING&limit=1")).json["jobs"]:
            pass
        wire.close()
        await api.node.given_back_event.wait()
        assert len(api.node.given_back) == 100


@on_both_loops
async def test_draining_ends_waiting_claims_empty_handed() -> None:
    async with serving() as api:
        wire = await api.waiting_claim()
        await api.server.drain(5)
        answer = await wire.answer()
        assert (answer.status, answer.json) == (200, {"jobs": []})
        assert answer.headers["connection"] == "close"
        with pytest.raises(ConnectionRefusedError):
            await api.call("GET", "/livez")


async def _claim_after(api: ServedNode, jobs: list[dict[str, Any]], outcome: str = "succeeded", **more: Any) -> Any:
    ends = [{"token": job["lease_token"], "outcome": outcome, **more} for job in jobs]
    return (await api.call("POST", "/v1/claims", {"queues": ["mail", "other"], "completions": ends, "max": 1})).json


async def test_a_claim_ends_attempts_and_shares_their_fsync() -> None:
    async with serving() as api:
        await api.call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 2})
        first = await _claim_after(api, [])
        assert first["results"] == []
        syncs = node_status(api.node)["store"]["syncs"]
        second = await _claim_after(api, first["jobs"])
        assert second["results"] == [{"status": 200, "job_id": first["jobs"][0]["job_id"], "job_status": "SUCCEEDED"}]
        assert node_status(api.node)["store"]["syncs"] == syncs + 1
        last = await _claim_after(api, [{"lease_token": "none"}, *second["jobs"], {"lease_token": 1}, *first["jobs"]])
        assert (last["jobs"], [result["status"] for result in last["results"]]) == ([], [409, 200, 400, 200])


async def test_the_ends_of_a_claim_count_before_its_jobs_are_chosen() -> None:
    """The place that one frees under a cap goes to the preferred queue, though another has a job ready."""
    async with serving() as api:
        await api.call("PUT", "/v1/queues/mail", {"max_concurrency": 1})
        await api.call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}, {"queue": "mail"}, {"queue": "other"}]})
        second = await _claim_after(api, (await _claim_after(api, []))["jobs"])
        assert [job["queue"] for job in second["jobs"]] == ["mail"]


@pytest.mark.parametrize("other", [b'"max":0', b'"completions":[]', b'"unknown":1', b'"worker":"no name"'])
async def test_a_claim_that_is_refused_ends_nothing(other: bytes) -> None:
    async with serving() as api:
        await api.call("POST", "/v1/jobs", {"queue": "mail"})
        (job,) = (await _claim_after(api, []))["jobs"]
        body = b'{"completions":[{"token":"%b","outcome":"succeeded"}],%b}' % (job["lease_token"].encode(), other)
        assert (await api.call("POST", "/v1/queues/mail:claim", body)).status == 400
        assert (await api.call("GET", f"/v1/jobs/{job['job_id']}")).json["status"] == "RUNNING"


async def test_a_claim_without_ends_is_no_batch_and_may_not_be_as_large() -> None:
    async with serving() as api:
        assert (await api.call("POST", "/v1/queues/mail:claim", b"{%b}" % (b" " * 2**20))).status == 413


async def test_a_claim_gets_the_job_again_that_it_asks_to_retry_at_once() -> None:
    async with serving() as api:
        await api.call("POST", "/v1/jobs", {"queue": "mail"})
        first = await _claim_after(api, [])
        await api.call("POST", "/v1/clock:advance", {"by_s": 1})
        again = await _claim_after(api, first["jobs"], "retryable_failure", retry_after_s=0)
        assert [job["attempt"] for job in again["jobs"]] == [2]
