"""Read typed fields from JSON and YAML documents. An invalid field is rejected with its path and value."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.json_documents import load_json
from wheelsched.core.text_files import TextFileReadError, normalise
from wheelsched.cron.importers.local_time_conversion import parse_instant
from wheelsched.cron.importers.plan import ImportEntryRejected

_SHOWN_MAX: Final = 60
_NUMBER: Final = re.compile(r"[+-]?(?:[0-9]{1,18}(?:\.[0-9]*)?|\.[0-9]+)")
_NUMBER_MAX: Final = 10**18


@dataclass(frozen=True, slots=True)
class JsonFieldReader:
    """A JSON or YAML object with typed access to its fields. `path` is its location in the document, for error messages."""

    value: Mapping[str, Any]
    path: str = ""

    @classmethod
    def of(cls, value: Any, path: str) -> JsonFieldReader:
        if not isinstance(value, dict):
            raise ImportEntryRejected(f"{path or 'the document'} is {quoted(value)}, not an object", "export it again")
        return cls(value, path)

    def where(self, name: str) -> str:
        return f"{self.path}.{name}" if self.path else name

    def get(self, name: str) -> Any:
        """Return a field's value, or None if it is missing or null."""
        return self.value.get(name)

    def text(self, name: str) -> str | None:
        value: str | None = self._typed(name, str, "a string")
        return value

    def needed_text(self, name: str) -> str:
        value = self.text(name)
        if not value:
            raise ImportEntryRejected(f"{self.where(name)} is missing", "export the complete object again")
        return value

    def flag(self, name: str) -> bool:
        return bool(self._typed(name, bool, "true or false"))

    def number(self, name: str) -> float | None:
        """Return a field as a finite number. A numeric string is accepted too, because some exports write numbers that way."""
        value = self.get(name)
        if value is None:
            return None
        if isinstance(value, str) and _NUMBER.fullmatch(value.strip()):
            value = float(value) if "." in value else int(value)
        elif isinstance(value, Decimal):
            value = float(value)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ImportEntryRejected(f"{self.where(name)} is {quoted(value)}, not a number", "correct it at the source")
        if not abs(value) < _NUMBER_MAX:
            raise ImportEntryRejected(f"{self.where(name)} is {quoted(self.get(name))}, not a number in range", "correct it at the source")
        return value

    def count(self, name: str) -> int | None:
        """Return a field as a non-negative integer."""
        value = self.number(name)
        if value is None:
            return None
        if value != int(value) or value < 0:
            raise ImportEntryRejected(
                f"{self.where(name)} is {quoted(value)}, not a whole number of at least 0", "correct it at the source"
            )
        return int(value)

    def members(self, name: str) -> JsonFieldReader:
        """Return the nested object `name`, or an empty object if it is missing or null."""
        value = self.get(name)
        return JsonFieldReader.of({} if value is None else value, self.where(name))

    def items(self, name: str) -> list[Any]:
        return list(self._typed(name, list, "a list") or ())

    def objects(self, name: str) -> list[JsonFieldReader]:
        return [JsonFieldReader.of(value, f"{self.where(name)}[{number}]") for number, value in enumerate(self.items(name))]

    def instant(self, name: str) -> int | None:
        """Return a timestamp with an offset in Unix milliseconds. One before 1970 becomes 0."""
        text = self.text(name)
        try:
            return None if text is None else max(parse_instant(text), 0)
        except (ValueError, OverflowError):
            what = f"{self.where(name)} is {quoted(text)}, not a timestamp with an offset"
            raise ImportEntryRejected(what, "write one such as 2027-01-05T09:00:00Z") from None

    def texts(self, name: str) -> list[str]:
        found = self.items(name)
        for number, value in enumerate(found):
            if not isinstance(value, str):
                raise ImportEntryRejected(f"{self.where(name)}[{number}] is {quoted(value)}, not a string", "quote it at the source")
        return found

    def others(self, *known: str) -> list[str]:
        """Return the names of the members that are not `known`, so that a reader can report them instead of dropping them."""
        return [name for name, value in self.value.items() if name not in known and value is not None]

    def _typed(self, name: str, kind: type[Any], description: str) -> Any:
        value = self.get(name)
        if value is not None and not isinstance(value, kind):
            raise ImportEntryRejected(f"{self.where(name)} is {quoted(value)}, not {description}", "correct it at the source")
        return value


def quoted(value: Any) -> str:
    """Format a value for an error message, truncated if it is long."""
    text = str(value) if isinstance(value, Decimal) else repr(value)
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


def json_documents(text: str) -> Iterator[tuple[int, Any]]:
    """Yield (line, document) for each JSON document in a text. A number that would lose precision as a float becomes a `Decimal`."""
    with whole_file("export it again"):
        yield from load_json(normalise(text))


@contextmanager
def whole_file(remedy: str = "") -> Iterator[None]:
    """Convert a `TextFileReadError` in the `with` block to `InvalidRequest`, which fails the whole import instead of one entry.

    The message includes the line. `remedy` is the advice to add if the error has none.
    """
    try:
        yield
    except TextFileReadError as error:
        raise InvalidRequest(f"{error}; {remedy}" if remedy and not error.remedy else str(error)) from error
