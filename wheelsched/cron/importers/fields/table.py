"""The shape of a table that says what an import does with each field of a source."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from wheelsched.cron.importers.plan import ImportEntryRejected


@dataclass(frozen=True, slots=True)
class FieldRow:
    """Fields that an import treats alike. `text` is shown in the reference.

    `translated`: the reader gives the schedule the same behaviour, and `text` says how.
    `problem`: the field has no equivalent, so any value but the `harmless` ones is a problem. `text` is the cause in its message.
    `ignored`: the field does not decide whether, when, how often or how long something runs, and `text` says what it does instead.
    """

    names: tuple[str, ...]
    handling: Literal["translated", "problem", "ignored"]
    text: str
    remedy: str = ""
    harmless: tuple[Any, ...] = ()


def translated(names: str, text: str) -> FieldRow:
    return FieldRow(tuple(names.split()), "translated", text)


def problem(names: str, cause: str, remedy: str, *, harmless: tuple[Any, ...] = ()) -> FieldRow:
    return FieldRow(tuple(names.split()), "problem", cause, remedy, harmless)


def ignored(names: str, text: str) -> FieldRow:
    return FieldRow(tuple(names.split()), "ignored", text)


class FieldTable:
    """Every field that one kind of object can have in a source. `title` names that kind in the reference."""

    def __init__(self, title: str, *rows: FieldRow) -> None:
        self.title = title
        self.rows = rows
        self.by_name = {name: row for row in rows for name in row.names}
        assert len(self.by_name) == sum(len(row.names) for row in rows), f"{title} lists a field twice"

    def check(self, fields: Mapping[str, Any], path: str = "") -> None:
        """Raise `ImportEntryRejected` for the first field that is unknown or has no equivalent. `path` is the object's place in its entry.

        An empty value counts as absent. The message never has the value, which may be a secret.
        """
        for name, value in fields.items():
            row = self.by_name.get(name)
            if value is None or (row is not None and row.handling != "problem"):
                continue
            where = (f"{path}." if path else "") + str(name)[:60]
            if row is None:
                line = getattr(fields, "lines", {}).get(name)
                raise ImportEntryRejected(f"{where}{f' (line {line})' if line else ''} is not a known field here", self._hint(str(name)))
            if value not in ("", [], {}, *row.harmless):
                raise ImportEntryRejected(f"{where} cannot be imported: {row.text}", row.remedy)

    def _hint(self, unknown: str) -> str:
        spellings = {_letters(name): name for name in reversed(self.by_name)}
        if close := difflib.get_close_matches(_letters(unknown[:60]), spellings, 1, 0.85):
            return f"did you mean {spellings[close[0]]}?"
        return "check its spelling and indentation, or remove it from the file if it does not affect when or how long the job runs"


def _letters(name: str) -> str:
    return re.sub("[-_]", "", name).lower()
