"""Parse durations as people type them: `90`, `1.5s`, `10m`, `2h30m`, `1d`."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

_LENGTH_MAX: Final = 100
_UNITS_S: Final = {
    "d": Fraction(86_400),
    "h": Fraction(3_600),
    "m": Fraction(60),
    "s": Fraction(1),
    "ms": Fraction(1, 10**3),
    "us": Fraction(1, 10**6),
    "\u00b5s": Fraction(1, 10**6),
    "\u03bcs": Fraction(1, 10**6),
    "ns": Fraction(1, 10**9),
}
_NEXT_UNIT: Final = {"d": "h", "h": "m", "s": "ms"}
_PART: Final = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(?: *([^\W\d_]+) *|\Z)")


def parse_duration(text: str) -> float:
    """Parse a duration such as `2h30m` into seconds.

    A number without a unit means seconds if it stands alone or follows minutes (`1m30`). After any other unit, as in `1h30`, it is
    rejected. Raise `ValueError` for invalid text. The message has no subject ("is not a duration…"), so that the caller can put the text in
    front.
    """
    text = text.strip()
    parts = list(_PART.finditer(text)) if len(text) <= _LENGTH_MAX else []
    if not parts or "".join(part[0] for part in parts) != text or any(part[2] and part[2] not in _UNITS_S for part in parts):
        raise ValueError("is not a duration; use a value such as 90, 1.5s, 10m, 2h30m or 1d")
    if len(parts) > 1 and not parts[-1][2] and parts[-2][2] != "m":
        unit = _NEXT_UNIT.get(parts[-2][2])
        raise ValueError(f"has no unit after {parts[-1][1]}; " + (f"did you mean {text}{unit}?" if unit else "add one"))
    return float(sum(Fraction(part[1]) * _UNITS_S[part[2] or "s"] for part in parts))
