"""Parse JSON that people write: numbers keep their digits, repeated keys are detected, and errors give their line number.

`core/yaml_documents.py` returns the same types for YAML.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.core.text_files import TextFileReadError, check_encoding

_SPACE: Final = re.compile("[ \t\r\n\ufeff]*")


@dataclass(frozen=True, slots=True)
class DuplicateDocumentKey:
    """A key that occurs more than once in one object. `differs` says whether the values differ. Line numbers are set only for YAML."""

    key: str
    differs: bool
    line: int | None = None
    first_line: int | None = None

    def error(self, remedy: str = "remove or rename one", *, line: int | None = None) -> TextFileReadError:
        first = f", first on line {self.first_line}" if self.first_line else ""
        return TextFileReadError(f"the key {self.key[:60]!r} appears twice{first}", remedy, line=self.line or line)


class LineTrackingDict(dict[str, Any]):
    """A parsed JSON or YAML object that also remembers its repeated keys. For a repeated key, the last value wins.

    In YAML, `line` is where the object starts, `lines` has the line of each key, and `written` has each scalar value as it was typed.
    """

    def __init__(self, line: int | None = None) -> None:
        super().__init__()
        self.line = line
        self.lines: dict[str, int] = {}
        self.written: dict[str, str] = {}
        self.repeated: list[DuplicateDocumentKey] = []

    def put(self, key: str, value: Any, line: int | None = None) -> None:
        if key in self:
            self.repeated.append(DuplicateDocumentKey(key, self[key] != value, line, self.lines.get(key)))
        self[key] = value
        if line is not None:
            self.lines[key] = line


def repeated_keys(value: Any) -> Iterator[DuplicateDocumentKey]:
    """Yield the repeated keys of a parsed value at any depth, outer ones first."""
    pending = [value]
    for one in pending:
        if isinstance(one, LineTrackingDict):
            yield from one.repeated
        if isinstance(one, dict | list):
            pending.extend(one.values() if isinstance(one, dict) else one)


def reject_repeated_keys(value: Any, line: int | None) -> None:
    for repeated in repeated_keys(value):
        raise repeated.error(line=line)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    plain = dict(pairs)
    if len(plain) == len(pairs):
        return plain
    found = LineTrackingDict()
    for key, value in pairs:
        found.put(key, value)
    return found


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_object, **exact_json.HOOKS)


def load_json(text: str, *, first_line: int = 1, allow_repeats: bool = False, unpack: bool = False) -> Iterator[tuple[int, Any]]:
    """Yield (line number, value) for each JSON document in `text`, which may hold one, one per line, or several in a row.

    Raise `TextFileReadError` for invalid JSON, and for a repeated key unless `allow_repeats` is set (`repeated_keys` then finds them). With
    `unpack`, a document that is an array yields each of its items, with the item's own line number.
    """
    line, start, end = first_line, 0, 0
    while (at := _skip_space(text, end)) < len(text):
        line += text.count("\n", start, at)
        start = at
        try:
            value, end = _DECODER.raw_decode(text, at)
        except json.JSONDecodeError as error:
            error_line = first_line + error.lineno - 1
            inside = f", in the value that starts on line {line}" if error_line > line > first_line else ""
            raise TextFileReadError(f"not JSON ({error.msg}{inside})", line=error_line, column=error.colno) from None
        except RecursionError:
            raise TextFileReadError("not JSON that can be read (it is nested too deeply)", line=line) from None
        except ValueError as error:
            raise TextFileReadError(f"not JSON ({error})", line=line) from None
        check_encoding(text[start:end], line=line)
        for item_line, item in _items(text, start, line, value) if unpack and isinstance(value, list) else [(line, value)]:
            if not allow_repeats:
                reject_repeated_keys(item, item_line)
            yield item_line, item


def _items(text: str, start: int, line: int, items: list[Any]) -> Iterator[tuple[int, Any]]:
    """Yield (line number, item) for the parsed `items` of the JSON array that begins at index `start` of `text`."""
    end = start
    for item in items:
        at = _skip_space(text, _skip_space(text, end) + 1)  # past the bracket or comma
        line += text.count("\n", start, at)
        start, end = at, _DECODER.raw_decode(text, at)[1]
        yield line, item


def _skip_space(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    return found.end() if found else at


def load_one_json(text: str, *, first_line: int = 1, allow_repeats: bool = False) -> Any:
    """Parse a text that holds exactly one JSON document, and return its value.

    Raise `TextFileReadError` if the text is invalid JSON, or holds no document or several. A repeated key is also an error, unless
    `allow_repeats` is set. Line numbers in errors count from `first_line`.
    """
    values: list[Any] = []
    for line, value in load_json(text, first_line=first_line, allow_repeats=allow_repeats):
        if values:
            raise TextFileReadError("not JSON (more text follows the first value)", line=line)
        values.append(value)
    if not values:
        raise TextFileReadError("not JSON (it is empty)", line=first_line)
    return values[0]
