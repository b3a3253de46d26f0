"""Answers written for many jobs at once are, byte for byte, those that are written one by one; and bodies have one canonical form."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.harness.process import share
from tests.harness.skips import compiled_or_skip
from wheelsched.api.codec import responses
from wheelsched.api.codec.batch_items import results_json
from wheelsched.api.codec.fast_path import UsualJobReader, claimed_json, created_jobs
from wheelsched.api.codec.idempotency import digest, lifetime_mark, plain_canonical
from wheelsched.api.codec.job_spec import PLAIN, ValidatedJobCreate, parsed_spec
from wheelsched.api.handlers import attempts, create_jobs
from wheelsched.core.ids import keyed_job_id
from wheelsched.core.placed_keys import KEY_PATTERN, PLACED_KEY_PATTERN
from wheelsched.core.schemas.strict_json import encode
from wheelsched.core.settings import Settings
from wheelsched.model.commands import Create, Reply
from wheelsched.model.rows import ClaimedJob, JobSpec, JobState
from wheelsched.model.schedules import Run
from wheelsched.model.states import Status
from wheelsched.runtime.clock import VirtualClock

pytestmark = pytest.mark.slow

native = compiled_or_skip("batches")

NOW_MS = 1_800_000_000_000
SPECS = (JobSpec(), JobSpec(60_000, 3, 1, 2, 3, 4, {"a": "é"}, "", "00-x"), JobSpec(max_attempts=1), JobSpec(payload_ref="blob"))
TIMES = st.sampled_from([NOW_MS - 1, NOW_MS, NOW_MS + 1, NOW_MS + 5, NOW_MS + 86_400_000])
PAYLOADS = st.sampled_from([b"null", b'{"a":1}', b'"' + b"x" * 70_000 + b'"', b'"' + b"y" * 300 + b'"'])
SETTINGS = settings(max_examples=share(120), deadline=None)


@st.composite
def states(draw: st.DrawFn, *statuses: int) -> JobState:
    started_ms = draw(st.sampled_from([0, NOW_MS - 50]))
    return JobState(
        draw(st.binary(min_size=16, max_size=16)),
        draw(st.sampled_from(statuses)),
        draw(st.integers(1, 300)),
        "acme",
        draw(st.sampled_from(["mail", "x" * 128])),
        draw(st.integers(0, 1)),
        draw(st.integers(0, 2)),
        draw(TIMES),
        NOW_MS,
        NOW_MS - 10,
        draw(st.booleans()),
        draw(st.integers(0, 200)),
        0,
        draw(st.integers(0, 2**40)),
        45_000,
        NOW_MS,
        draw(TIMES),
        started_ms,
        started_ms,
        key_at_ms=draw(st.sampled_from([0, NOW_MS])),
        worker="w1",
        run_at_ms=draw(TIMES),
        serial=draw(st.integers(0, 2**64 - 1)),
        run=Run(bytes(16), "nightly", NOW_MS, 1) if draw(st.integers(0, 9)) == 0 else None,
    )


async def written_one_by_one(drafts: list[ValidatedJobCreate], replies: list[Reply]) -> list[bytes]:
    nobody: Any = None  # neither node nor request is asked about a job just made
    return [encode(await create_jobs._result(nobody, nobody, draft, reply)) for draft, reply in zip(drafts, replies, strict=True)]


@SETTINGS
@given(made=st.lists(states(0), max_size=5), data=st.data())
def test_answers_to_creates(made: list[JobState], data: st.DataObject) -> None:
    made = [replace(state, run=None, first_started_at_ms=0, fencing=0) for state in made]
    specs = [data.draw(st.sampled_from(SPECS[:3])) for _ in made]
    payloads = [data.draw(PAYLOADS) for _ in made]
    drafts = [
        ValidatedJobCreate(Create(state.job_id, "acme", state.queue, 1, -1, 0, 0, 0, b"", payload), parsed_spec(spec))
        for state, spec, payload in zip(made, specs, payloads, strict=True)
    ]
    replies = [Reply(state=state) for state in made]
    one_by_one = asyncio.run(written_one_by_one(drafts, replies))
    assert [b'{"status":201,"job":%b}' % job for job in created_jobs(drafts, replies)] == one_by_one
    for unusual in (None, Reply("not-found"), Reply(replayed=True)):
        assert created_jobs(drafts, [unusual] * len(drafts)) == [None] * len(drafts)


@SETTINGS
@given(made=st.lists(states(2, 4), max_size=6), data=st.data())
def test_answers_to_claims(made: list[JobState], data: st.DataObject) -> None:
    claimed = [ClaimedJob(state, data.draw(st.sampled_from(SPECS)), data.draw(PAYLOADS)) for state in made]
    assert claimed_json(claimed) == b'{"jobs":[' + b",".join(map(responses.claimed_job_json, claimed)) + b"]}"


def ended(reply: Reply) -> bytes:
    return encode(attempts.end_result(reply, ""))


@SETTINGS
@given(made=st.lists(states(3, 5, 6, 7), max_size=6), data=st.data())
def test_answers_to_completions(made: list[JobState], data: st.DataObject) -> None:
    replies = [data.draw(st.sampled_from([Reply(state=state), Reply("stale-lease"), ValueError()])) for state in made]
    told = [ended(reply) if isinstance(reply, Reply) and reply.state else b"other" for reply in replies]
    assert native.ended_json(replies, lambda _: b"other", responses.STATUS_NAMES, int(Status.RETRYING)) == results_json(told)


def read(tenant: str, bodies: list[bytes], keys: list[str | None]) -> list[Any]:
    node: Any = SimpleNamespace(
        settings=Settings(), clock=VirtualClock(NOW_MS), new_job_ids=lambda _, count: [bytes([97 + n]) * 16 for n in range(count)]
    )
    return UsualJobReader({b"": PLAIN}, digest).read(node, tenant, bodies, keys, 60_000, 7, lambda command, *_: command)


def test_drafts_with_keys_and_without() -> None:
    """`test_batches.py` compares them with those of Python; this tells which gets which id and place."""
    bodies = [
        b'{"queue":"mail","payload":1}',
        b'{"queue":"mail"}',
        b"{",
        b'{"queue":"\xff"}',
        b'{"queue":"x","priority":"bulk","delay_s":9}',
    ]
    keyed = Create(keyed_job_id("acme", "key"), "acme", "mail", 1, -1, 0, 0, 60_000, PLAIN.row, b"null", digest(bodies[1]), 8)
    assert read("acme", bodies, [None, "key", None, None, None]) == [
        ValidatedJobCreate(Create(b"a" * 16, "acme", "mail", 1, -1, 0, 0, 60_000, PLAIN.row, b"1", b"", 7), PLAIN),
        ValidatedJobCreate(keyed, PLAIN),
        b"",
        b"",
        ValidatedJobCreate(Create(b"b" * 16, "acme", "x", 2, -1, 9_000, 0, 60_000, PLAIN.row, b"null", b"", 11), PLAIN),
    ]


@SETTINGS
@given(
    tenant=st.sampled_from(["a", "t" * 128]),
    key=st.from_regex(PLACED_KEY_PATTERN, fullmatch=True) | st.from_regex("(wheelsched-retry:)?[0-9a-g]{0,17} ?[ -~]{1,3}", fullmatch=True),
    payload=st.sampled_from([b"{}", b'{"payload_ref":"blob_0123456789abcd"}', b'{"a":"\\u0000","payload_ref":"blob_0123456789abcd"}']),
)
def test_ids_and_fingerprints_of_keyed_items(tenant: str, key: str, payload: bytes) -> None:
    body = b'{"queue":"mail","payload":%b}' % payload
    (draft,) = read(tenant, [body], [key])
    if '"' in key or re.fullmatch(KEY_PATTERN, key) is None:
        assert draft == b""
    else:
        assert draft.command.job_id == keyed_job_id(tenant, key)
        assert draft.command.fingerprint == digest(plain_canonical(body)) + lifetime_mark(key)


def written(value: Any, draw: Callable[[st.SearchStrategy[Any]], Any]) -> str:
    """A JSON text of a value, with white space, escapes and the order of members as they fall."""
    space = draw(st.sampled_from(["", "", " ", "\n\t"]))
    if isinstance(value, dict):
        pairs = draw(st.permutations(list(value.items())))
        return "{" + space + ",".join(f"{written(name, draw)}{space}:{written(item, draw)}" for name, item in pairs) + "}"
    if isinstance(value, list):
        return f"[{space}" + f"{space},".join(written(item, draw) for item in value) + f"{space}]"
    return space + json.dumps(value, ensure_ascii=draw(st.booleans())) + space


LETTERS = st.text(st.characters() | st.sampled_from('"\\/\n\x00\x7f!\u20ac\ud800\udc00\U0001f600'), max_size=6).flatmap(
    lambda text: st.sampled_from([text, text, "x" * 40 + text + "y" * 40])
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | LETTERS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(LETTERS | st.just("idempotency_key"), inner, max_size=4),
    max_leaves=15,
)


@SETTINGS
@given(value=VALUES, data=st.data())
def test_the_canonical_form_of_a_body(value: Any, data: st.DataObject) -> None:
    """However it is written; half a surrogate pair beside its other half is a letter, so those are left to the plain twin."""
    texts = [written(value, data.draw).encode("utf-8", "surrogatepass") for _ in range(2)]
    found = [native.canonical(text) for text in texts]
    assert found == [plain_canonical(text) for text in texts]
    assert found[0] == found[1] or "\\ud" in json.dumps(value)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b'{"a"}',
        b'{"a":1,}',
        b"[1,]",
        b'"\\x"',
        b'"\\u12"',
        b'"a',
        b"01",
        b"{} {}",
        b'{"a":tru}',
        b"[" * 200,
        b'"%b\n"' % (b"x" * 99),
    ],
)
def test_what_is_no_json_has_no_canonical_form(body: bytes) -> None:
    for canonical in (native.canonical, plain_canonical):
        with pytest.raises(ValueError):
            canonical(body)


@SETTINGS
@given(ms=st.one_of(st.integers(0, 253_402_300_799_999), st.sampled_from([0, 999, 951_782_399_999, 951_782_400_000, 4_107_542_400_000])))
def test_instants_are_written_as_everywhere(ms: int) -> None:
    state = JobState(bytes(16), 3, 1, "t", "q", 0, 1, 0, 0, 0, next_attempt_at_ms=ms)
    assert native.ended_json([Reply(state=state)], None, responses.STATUS_NAMES, 3) == results_json([ended(Reply(state=state))])
