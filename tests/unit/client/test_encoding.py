"""The one-pass encoding writes the same bytes, and rejects the same values, as the standard library's."""

from __future__ import annotations

import json
from collections import OrderedDict
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import IntEnum
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from wheelsched.client import NewJob, RetryPolicy, encoding
from wheelsched.core.limits import DEPTH_MAX

TEXT = st.text(st.characters(exclude_categories=()), max_size=8) | st.text(st.characters(max_codepoint=0x7F), max_size=8)
LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.floats(-1e17, 1e17) | st.floats(0, 2e-4) | TEXT
VALUES = st.recursive(LEAVES, lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(TEXT, inner), max_leaves=6)


def nested(depth: int, innermost: Any) -> Any:
    for level in range(depth - 1):
        innermost = [innermost] if level % 2 else {"a": innermost}
    return innermost


def outcomes(payload: Any) -> list[object]:
    found: list[object] = []
    for encode in (encoding.encode_json, lambda value: NewJob("mail", value)._encode(), lambda value: encoding.encode_object({"a": value})):
        try:
            found.append(encode(payload))
        except (ValueError, TypeError) as error:
            found.append(repr(error))
    return found


def check_same(payload: Any) -> None:
    with patch.object(encoding, "_are_plain", return_value=False):
        expected = outcomes(payload)
    assert outcomes(payload) == expected


@pytest.mark.slow
@settings(max_examples=300, derandomize=True, deadline=None)
@given(VALUES)
def test_any_value_is_encoded_as_by_the_standard_library(value: Any) -> None:
    check_same(value)


@pytest.mark.slow
def test_unusual_values_are_encoded_or_rejected_as_by_the_standard_library() -> None:
    circular: list[Any] = []
    circular += [circular, circular]
    numbers = [1e-4, 9.999e-5, 1e15, 9999999999999998.0, 1e16, -0.0, 5e-324, float("nan"), -float("inf"), 2**64, -(10**400), 10**5000]
    keys = [{1: 1}, {True: 1}, {None: 1}, {1e16: 1}, {(1,): 1}, {"\ud83d": 1}]
    others = [{1}, b"1", msgspec.Raw(b"1"), Decimal("1.0"), datetime(2030, 1, 1, tzinfo=UTC), IntEnum("Level", "low").low, OrderedDict(a=1)]
    for value in [*numbers, *keys, *others, circular, "\x00\x1f\x7f\u2028\U0001f600"]:
        check_same([value])
    for depth in range(DEPTH_MAX - 6, DEPTH_MAX):
        for innermost in ([], {}, [1]):
            check_same(nested(depth, innermost))


def test_bytes_in_a_job_are_still_checked() -> None:
    for payload in (b'1,"queue":"other"', msgspec.Raw(b'1,"queue":"other"')):
        with pytest.raises(ValueError, match="single valid JSON value"):
            NewJob("mail", payload)._encode()


def test_a_job_is_encoded_with_all_of_its_options() -> None:
    job = NewJob("mail", [1], delay_s=timedelta(minutes=1), window_s=0, retry=RetryPolicy(max_attempts=2), labels={"a": "b"}, job_key="k")
    options = {"delay_s": 60, "timing": {"class": "precise"}, "retry": {"max_attempts": 2}, "labels": {"a": "b"}, "job_key": "k"}
    assert json.loads(job._encode()) == {"queue": "mail", "payload": [1], **options}


@pytest.mark.parametrize(("text", "position"), [(" a", 0), ("ab\n", 2), ("!~\x7f ", 2), ("caf\xe9", 3), ("a\ud800", 1)])
def test_a_header_value_is_rejected_at_its_first_character_that_is_not_visible_ascii(text: str, position: int) -> None:
    with pytest.raises(ValueError, match=f"at position {position}; only visible ASCII"):
        encoding.header_value("key", text, length_max=10)
