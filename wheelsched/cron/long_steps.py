"""Finds steps that are longer than their field, such as `*/90` for the minute. They match only once in each cycle of the field."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from wheelsched.cron.expression import CronExpression
from wheelsched.cron.fields import FIELDS

_CYCLES: Final = ("hour", "day", "month", "year", "week")
_LENGTHS: Final = tuple(field.star_high - field.low + 1 for field in FIELDS)


def long_step_faults(expression: CronExpression) -> Iterator[str]:
    """Yield a sentence for each field with such a step."""
    for field, cycle, length, text in zip(FIELDS, _CYCLES, _LENGTHS, expression.resolved.split(), strict=True):
        if _step_of(text) > length:
            yield (
                f"{field.name} {text} matches once every {cycle}, because a step starts over each {cycle}; "
                "use every_s for a longer interval"
            )


def without_long_steps(cron: str) -> str:
    """Return an equivalent of a valid expression that a node accepts, for lines that must keep running as another cron ran them."""
    texts = cron.split()
    if len(texts) != len(FIELDS):
        return cron
    shortened = [_shortened(text, length) for text, length in zip(texts, _LENGTHS, strict=True)]
    return cron if shortened == texts else " ".join(shortened)


def _shortened(text: str, length: int) -> str:
    if _step_of(text) <= length:
        return text
    base = text.partition("/")[0]
    # A star has to stay, because it affects DST and how the day fields combine. A range becomes its first value.
    return f"*/{length}" if base == "*" else base.partition("-")[0]


def _step_of(text: str) -> int:
    found = re.fullmatch(r"[^,]*/([0-9]+)", text)
    return int(found[1]) if found else 1
