"""Finds whole words in a payload's JSON text, ignoring case and escapes. The time is linear in the payload's size, whatever the text."""

from __future__ import annotations

import json
import re
from functools import lru_cache
from typing import Final

from wheelsched.core.celery_jobs import without_envelope

# A letter or a digit. Thai, Lao, Japanese and Chinese have no spaces between words, so a match may end at any of their characters.
_WORD_CHARACTER: Final = r"[^\W_\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff]"
# A run of characters that no common JSON encoder escapes, or one character beyond ASCII.
_FRAGMENT: Final = re.compile(r"[A-Za-z0-9@._-]+|[^\x00-\x7f]")
_FRAGMENTS_MAX: Final = 4
_ENCODED: Final = re.compile(rb'\s*\[\s*"wheelsched\.codec"')
_FINAL_SIGMA, _SIGMA = "\N{GREEK SMALL LETTER FINAL SIGMA}", "\N{GREEK SMALL LETTER SIGMA}"


class PayloadSearch:
    """One search text, prepared for comparison with many payloads."""

    def __init__(self, text: str) -> None:
        text = text.strip()  # a pasted value often brings a space or a line ending with it
        fragments = sorted(dict.fromkeys(_FRAGMENT.findall(text)), key=len, reverse=True)
        self._fragments = [_spellings(fragment) for fragment in fragments[:_FRAGMENTS_MAX]]
        text = _folded(text)
        # The pattern starts with the literal text and then looks back, because `re` finds a literal prefix in linear time.
        pattern = re.escape(text)
        if re.match(_WORD_CHARACTER, text[-1]):
            pattern += f"(?!{_WORD_CHARACTER})"
        if re.match(_WORD_CHARACTER, text[0]):
            pattern += f"(?<!{_WORD_CHARACTER}.{{{len(text)}}})"
        self._words = re.compile(pattern, re.DOTALL)

    def may_be_in(self, row: bytes) -> bool:
        """Return False if no payload inside these bytes can match. This lets a scan skip most rows without decoding them."""
        contains = row.lower().__contains__
        for spellings in self._fragments:  # noqa: SIM110  # a generator would double the cost of each row
            if not any(map(contains, spellings)):
                return False
        return True

    def matches(self, payload: bytes) -> bool:
        """Return whether a payload has the text. An encoded payload never has, and Celery's envelope is left out for its many ids."""
        if not self.may_be_in(payload) or _ENCODED.match(payload):
            return False
        text = (without_envelope(payload) or payload).decode(errors="replace")
        return self._words.search(_folded(_unescaped(text))) is not None


payload_search: Final = lru_cache(maxsize=64)(PayloadSearch)


def _spellings(fragment: str) -> set[bytes]:
    """Return the ways to write a fragment in a JSON string, in either case, as they read after `bytes.lower`."""
    cases = {fragment, fragment.lower(), fragment.upper(), _folded(fragment), _folded(fragment).replace(_SIGMA, _FINAL_SIGMA)}
    return {json.dumps(case, ensure_ascii=is_escaped)[1:-1].encode().lower() for case in cases for is_escaped in (False, True)}


def _folded(text: str) -> str:
    """Remove the differences of case, and the space that some encoders put after a key."""
    return text.lower().replace(_FINAL_SIGMA, _SIGMA).replace('": ', '":')


def _unescaped(text: str) -> str:
    """Replace the escapes in JSON text with their characters, by reading the whole text as one JSON string."""
    if "\\" not in text:
        return text
    quoted = text.replace("\\\\", "\\u005c").replace('\\"', '"').replace('"', '\\"')
    return str(json.loads(f'"{quoted}"', strict=False))
