"""Half a surrogate pair in JSON: hidden from msgspec, and back where it was."""

from __future__ import annotations

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw

from tests.harness.work import counting_lines
from wheelsched.core.json_lone_surrogates import decode_with_halves, hide_halves


class Item(msgspec.Struct, frozen=True):
    name: str
    payload: Raw = Raw(b"null")


class Page(msgspec.Struct):
    items: tuple[Item, ...]
    raws: list[Raw] = []


# Every order of halves, pairs, escaped backslashes and what looks like a half behind one; and the mark's neighbours.
PIECES = ("\\ud83d", "\\ude00", "\\uD83D", "\\uDE00", "\\\\", "\\n", '\\"', "ud83d", "\\u00e9", "é", "a", "\\/")


@pytest.mark.slow
@given(st.lists(st.sampled_from(PIECES), max_size=8).map("".join))
def test_what_is_kept_raw_comes_back_byte_for_byte(text: str) -> None:
    raw = f'["{text}",{{"{text}": 1}}]'.encode()
    body = b'{"items":[{"name":"a\\\\u","payload":%b},{"name":"b","payload":1}],"raws":[%b]}' % (raw, raw)
    page = decode_with_halves(msgspec.json.Decoder(Page).decode, body)
    assert [bytes(item.payload) for item in page.items] == [raw, b"1"]
    assert [bytes(item) for item in page.raws] == [raw]
    assert page.items[0].name == "a\\u"


@pytest.mark.slow
@given(st.lists(st.sampled_from(PIECES), max_size=8).map("".join))
def test_a_half_is_what_python_decodes_to_one(text: str) -> None:
    decoded = json.loads(f'"{text}"')
    halves = sum("\ud800" <= letter <= "\udfff" for letter in decoded)
    assert hide_halves(text.encode()).count(b"\xff") == halves


def test_half_a_pair_in_a_text_field_is_refused() -> None:
    with pytest.raises(msgspec.DecodeError, match="UTF-8"):
        decode_with_halves(msgspec.json.Decoder(Item).decode, b'{"name":"\\ud83d"}')


@pytest.mark.parametrize("text", [b'"\\ud8zz"', b'"\\udczz"', b'"\\ud83d\\udczz"', b'"\\ud83"'])
def test_an_escape_that_is_none_stays_malformed(text: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_with_halves(msgspec.json.Decoder(Raw).decode, text)


@pytest.mark.parametrize("escapes", [b"\\n", b"\\n\\\\", b"\\udc00"])
def test_no_python_code_runs_for_each_escape(escapes: bytes) -> None:
    body = b'"' + escapes * 10_000 + b'\\ud83d"'
    with counting_lines() as work:
        hidden = hide_halves(body)
    assert hidden.endswith(b'\xffud83d"')
    assert 0 < work.lines < 1_000  # `re` may have to compile the replacement.
