"""JSON as the API takes it, and instants and durations, without a server."""

from __future__ import annotations

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET, Raw, UnsetType

from wheelsched.api.codec.idempotency import fingerprint
from wheelsched.core import instants
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.json_depth import is_deeper
from wheelsched.core.schemas import attempts, callbacks, cluster, jobs, queues, schedules, strict_json
from wheelsched.core.schemas import base as base_schemas
from wheelsched.core.schemas.jobs import JobCreate


class Model(msgspec.Struct, forbid_unknown_fields=True):
    queue: str | UnsetType = UNSET
    payload: Raw | UnsetType = UNSET
    labels: dict[str, str] | UnsetType = UNSET


KIND = Model


def payload_of(body: bytes) -> bytes:
    model = strict_json.decode(KIND, body)
    assert isinstance(model.payload, Raw)
    return bytes(model.payload)


@pytest.mark.parametrize(
    "payload",
    [
        b"1e400",
        b"-0",
        b"123456789012345678901234567890",
        b"3889108265204450030",
        b"0.1",
        b'"\\u0000"',
        b'{"a":1,"a":2}',
        b'"\\ud800"',
        b'"\\udc00\\ud800"',
        b'"\\ud83d\\ude00"',
        b'"\\ud83d"',
        b'{ "x" :\t[ 1 , 2 ] }',
        '"\u00fc\u20ac\U0001f600"'.encode(),
        b'"\\\\ud800"',
        b'["~ud8", "\\uD8AB", "\x7f"]',
        b"null",
        b'"\\u003a:"',
    ],
)
def test_a_payload_is_kept_byte_for_byte(payload: bytes) -> None:
    assert payload_of(b'{"queue":"a", "payload": %b }' % payload) == payload


@pytest.mark.parametrize(
    "payload",
    [
        b"NaN",
        b"[1,Infinity]",
        b"-Infinity",
        b"01",
        b"+1",
        b"1.",
        b".5",
        b"1e",
        b"tru",
        b"'a'",
        b"[1,]",
        b'{"a"}',
        b"{1:2}",
        b'"\x01"',
        b'"\xff"',
        b'"\xc0\x80"',
        b'"\xed\xa0\x80"',
        b'"\\x"',
        b'"\\u12g4"',
        b"",
        b"[",
        b"1 2",
        b"0x1",
        b'"\\ud8"',
    ],
)
def test_what_is_no_json_is_refused(payload: bytes) -> None:
    with pytest.raises(InvalidRequest):
        payload_of(b'{"queue":"a","payload":%b}' % payload)


@pytest.mark.parametrize(("word", "at"), [(b"NaN", 24), (b"Infinity", 24), (b"-Infinity", 24)])
def test_not_a_number_is_named_with_its_place(word: bytes, at: int) -> None:
    with pytest.raises(InvalidRequest, match=f"^{word.decode()} at byte {at} "):
        payload_of(b'{"queue":"a", "payload":%b}' % word)


@pytest.mark.slow
@given(
    st.recursive(
        st.none() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False) | st.integers() | st.text(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    ),
    st.sampled_from([None, 1]),
)
def test_what_json_writes_is_taken_and_kept(value: object, indent: int | None) -> None:
    text = json.dumps(value, indent=indent).encode()
    assert payload_of(b'{"payload":%b,"queue":"a"}' % text) == text


@pytest.mark.slow
@given(st.text(alphabet='[]{}"\\ab, :', max_size=40), st.integers(0, 12))
def test_depth_agrees_with_counting(text: str, limit: int) -> None:
    """Against an obvious scanner, on nested JSON around text that looks like brackets."""
    value: object = text
    for index in range(limit):
        value = [value, {}] if index % 2 else {"k" + text: value, "l": []}
    body = json.dumps(value).encode()
    depth, deepest, in_string, escaped = 0, 0, False, False
    for byte in body.decode():
        if in_string:
            in_string = escaped or byte != '"'
            escaped = byte == "\\" and not escaped
        elif byte == '"':
            in_string = True
        elif byte in "[{":
            depth += 1
            deepest = max(deepest, depth)
        elif byte in "]}":
            depth -= 1
    for most in range(deepest + 2):
        assert is_deeper(body, most) == (deepest > most)


def test_depth_is_bounded_inclusively() -> None:
    assert payload_of(b'{"payload":%b}' % (b"[" * 127 + b"]" * 127))
    wide = b"[" + b",".join([b"[[],{}]"] * 5_000) + b"]"
    assert payload_of(b'{"payload":%b}' % wide) == wide
    for body in (b'{"payload":%b}' % (b"[" * 128 + b"]" * 128), b"[" * 20_000, b'{"a":' * 5_000 + b"1" + b"}" * 5_000):
        with pytest.raises(InvalidRequest, match="deeper than 128"):
            strict_json.decode(KIND, body)


@pytest.mark.parametrize(
    "body",
    [
        b'{"queue":"a","queue":"b"}',
        b'{"queue":"a","q\\u0075eue":"a"}',
        b'{"payload":1,"payload":1}',
        b'{"labels":{"a":"1","a":"2"}}',
        b'{"queue":"a\\u003a","queue":"b:"}',
        b'{"labels":{"a":"\\u003a","a":"\\u003A"}}',
    ],
)
def test_duplicate_members_of_the_envelope_are_refused(body: bytes) -> None:
    with pytest.raises(InvalidRequest, match="more than once"):
        strict_json.decode(KIND, body)


@pytest.mark.parametrize(
    "body",
    [b'{"payload":{"a":{"b":1,"b":2},"a":1}}', b'{"labels":{"a:b":"c:d"},"queue":"x:y"}', b'{"payload":"\\u003a","queue":"\\u003a"}'],
)
def test_colons_and_inner_duplicates_are_no_duplicates(body: bytes) -> None:
    strict_json.decode(KIND, body)


def test_half_a_surrogate_pair_in_the_envelope_is_refused() -> None:
    for body in (b'{"queue":"\\ud800"}', b'{"labels":{"a":"\\udfff"},"payload":"\\ud800"}'):
        with pytest.raises(InvalidRequest):
            strict_json.decode(KIND, body)


def test_canonical_form_ignores_order_and_space_but_not_how_numbers_are_written() -> None:
    base = fingerprint(b'{"queue":"a","payload":{"x":1,"y":[1,2]}}')
    assert base == fingerprint(b' {"payload" : {"y":[1, 2],"x":1}, "queue":"\\u0061"} ')
    assert base == fingerprint(b'{"idempotency_key":"k","queue":"a","payload":{"x":1,"y":[1,2]}}')
    others = [
        b'{"queue":"a","payload":{"x":1.0,"y":[1,2]}}',
        b'{"queue":"a","payload":{"x":"1","y":[1,2]}}',
        b'{"queue":"a","payload":{"x":1,"y":[2,1]}}',
        b'{"queue":"b","payload":{"x":1,"y":[1,2]}}',
        b'{"queue":"a","payload":{"x":1,"y":[1,2],"idempotency_key":"k"}}',
        b'{"queue":"a","payload":{"x":true,"y":[1,2]}}',
        b'{"queue":"a","payload":{"x":1,"x":2,"y":[1,2]}}',
        b'{"queue":"a","payload":[["x",1],["y",[1,2]]]}',
    ]
    assert len({base, *map(fingerprint, others)}) == len(others) + 1
    assert fingerprint(b'{"p":{"a":1,"a":2}}') != fingerprint(b'{"p":{"a":2,"a":1}}')
    assert fingerprint(b'{"p":"\\ud800"}') != fingerprint(b'{"p":"\\\\ud800"}')


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("1970-01-01T00:00:00Z", 0),
        ("2026-11-05T03:34:12.250Z", 1793849652250),
        ("2026-11-05T04:34:12.25+01:00", 1793849652250),
        ("2026-11-04t22:34:12z", 1793831652000),
        ("2026-11-05 03:34:12-00:00", 1793849652000),
        ("2016-12-31T23:59:60Z", 1483228800000),
        ("2026-11-05T03:34:12.0000001Z", 1793849652001),
        ("2026-11-05T03:34:12.999999Z", 1793849653000),
        ("1970-01-01T00:00:00-23:59", 86340000),
    ],
)
def test_instants_become_milliseconds(text: str, ms: int) -> None:
    assert instants.parse_instant(text) == ms


@pytest.mark.parametrize(
    "text",
    [
        "2026-11-05T03:34:12",
        "2026-11-05",
        "2026-11-05T03:34Z",
        "2026-13-05T03:34:12Z",
        "2026-02-30T03:34:12Z",
        "2026-11-05T24:00:00Z",
        "2026-11-05T03:34:12+0100",
        "2026-11-05T03:34:12 01:00",
        "1969-12-31T23:59:59Z",
        "\u0662026-11-05T03:34:12Z",
        "",
        "now",
        "1793849652",
        "2026-11-05T03:34:12+24:00",
        "9999-12-31T23:59:59-01:00",
        "2026-11-05T03:34:12Z\n",
        "2026-11-05T03:34:12,5Z",
    ],
)
def test_what_is_no_instant_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        instants.parse_instant(text)


@given(st.integers(0, instants.INSTANT_MS_MAX))
def test_instants_come_back(ms: int) -> None:
    text = instants.format_instant(ms)
    assert instants.parse_instant(text) == ms
    assert text.endswith("Z") and ("." in text) == (ms % 1000 != 0)


@given(st.integers(0, 31_622_400_000))
def test_durations_come_back_exactly(ms: int) -> None:
    assert instants.to_ms(json.loads(json.dumps(instants.to_seconds(ms)))) == ms


def test_what_is_finer_than_a_millisecond_is_rounded_up() -> None:
    """But for what arithmetic in doubles leaves behind."""
    seconds = (50_004.97147703216, 0.0001, 1.2345678, 31_622_399.9995, 0.1 + 0.2, 1.1 * 3, 0)
    assert [instants.to_ms(each) for each in seconds] == [50_004_972, 1, 1_235, 31_622_400_000, 300, 3_300, 0]


@pytest.mark.parametrize(
    "name", ["a/b", "a+b", "a%2Fb", "q:claim", "\u00fcn\u00efcode", "..", ".a", "", "a" * 129, "a\n", "a b", "\ud800", "a\0b"]
)
def test_a_bad_name_is_told_its_fault(name: str) -> None:
    with pytest.raises(InvalidRequest, match="starting with a letter or digit"):
        base_schemas.check_name(name, "/queue", "queue")


@pytest.mark.parametrize("name", ["a", "A.b_c-1", "9", "a" * 128])
def test_good_names_pass(name: str) -> None:
    base_schemas.check_name(name, "/queue", "queue")
    base_schemas.check_name(name, "/queue", "queue")


def test_no_request_model_has_a_default_but_unset() -> None:
    """Duplicates are found by counting, and a member that was not sent must not count."""
    modules = (base_schemas, jobs, attempts, queues, schedules, cluster, callbacks)
    for model in [value for module in modules for value in vars(module).values()]:
        if isinstance(model, type) and issubclass(model, base_schemas.RequestModel):
            assert set(model.__struct_defaults__) <= {UNSET, msgspec.NODEFAULT}, model


@pytest.mark.parametrize(
    ("fields", "detail"),
    [
        ({"delay": 5}, "unknown field delay; did you mean delay_s?"),
        ({"runAt": "x"}, "unknown field runAt; did you mean run_at?"),
        ({"retry": {"attempts": 3}}, "unknown field retry.attempts; did you mean max_attempts?"),
        ({"timing": {"class": "flexible", "window": 5}}, "unknown field timing.window; did you mean window_s?"),
        (
            {"timing": {"class": "precise", "window_s": 5}},
            "unknown field timing.window_s; remove it, or see /openapi.json for the allowed fields",
        ),
        ({"retry": {"colour": 1}}, "unknown field retry.colour; remove it, or see /openapi.json for the allowed fields"),
    ],
)
def test_an_unknown_field_is_rejected_with_the_nearest_field_allowed_in_its_place(fields: dict, detail: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        strict_json.decode(JobCreate, json.dumps({"queue": "mail", **fields}).encode())
    assert caught.value.detail == detail
