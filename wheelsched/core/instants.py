"""Convert instants and durations between their API form (RFC 3339, seconds) and their internal form (integer milliseconds)."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import lru_cache

_INSTANT = re.compile(r"(\d{4})-(\d\d)-(\d\d)[Tt ](\d\d):(\d\d):(\d\d)(?:\.(\d{1,18}))?(?:([Zz])|([+-])(\d\d):(\d\d))?", re.ASCII)
# `fromisoformat` takes any character as the separator, so it would read the offset in 2026-11-05+01:00 as a time.
_TIMESTAMP = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d|\d{8}|\d{4}-?W\d\d-?\d)(?:(?:[T_]| +)(?P<time>(?:\d\d|\d(?=:))(?::?\d\d(?P<second>:?\d\d(?:[.,]\d+)?)?)?)"
    r" *(?:(?P<offset>[+-]\d\d(?::?[0-5]\d){0,2})(?: UTC)?|(?P<utc>Z|UTC|GMT))?)?",
    re.ASCII | re.IGNORECASE,
)
_NO_OFFSET = "has no UTC offset; add Z or an offset like +01:00"
_EPOCH = datetime(1970, 1, 1)
_DAY_S = 86_400
# The end of the year 9999, the last instant that RFC 3339 can express.
INSTANT_MS_MAX = 253_402_300_799_999
_MILLISECONDS = tuple("Z" if rest == 0 else f".{rest:03}Z" for rest in range(1_000))


def parse_instant(text: str) -> int:
    """Parse an RFC 3339 timestamp (section 5.6), which must have an offset or `Z`, into Unix milliseconds.

    Fractions of a millisecond are rounded up, so that a job never starts before the requested instant. A leap second counts as the
    following second.

    Raise `ValueError` for invalid text. The message has no subject ("is not…"), so that the caller can put the text in front.
    """
    match = _INSTANT.fullmatch(text)
    if match is None:
        raise ValueError(_why_not_rfc_3339(text))
    year, month, day, hour, minute, second, fraction, zulu, sign, offset_hour, offset_minute = match.groups()
    if zulu is None and sign is None:
        raise ValueError(_NO_OFFSET)
    leap = second == "60"
    try:
        wall = datetime(int(year), int(month), int(day), int(hour), int(minute), 59 if leap else int(second))
    except ValueError as error:
        raise ValueError(f"does not exist: {error}") from None
    since = wall - _EPOCH
    total_s = since.days * _DAY_S + since.seconds + leap
    if sign is not None:
        if int(offset_hour) > 23 or int(offset_minute) > 59:
            raise ValueError(f"has an offset out of range: {sign}{offset_hour}:{offset_minute}")
        offset_s = int(offset_hour) * 3600 + int(offset_minute) * 60
        total_s += offset_s if sign == "-" else -offset_s
    ms = total_s * 1000
    if fraction is not None:
        # Pad the fraction to 18 digits and round up in integers, to avoid floating-point error.
        ms -= -int(fraction.ljust(18, "0")) // 10**15
    if not 0 <= ms <= INSTANT_MS_MAX:
        raise ValueError("is outside the years 1970 to 9999")
    return ms


def parse_timestamp(text: str, local: Callable[[int], int] | None = None) -> int:
    """Parse a timestamp that a person typed or another program wrote into Unix milliseconds. It may be before 1970.

    This accepts RFC 3339 and the other common forms of ISO 8601: no seconds, `+0530`, `+01`, or `UTC` for `Z`. A timestamp without an
    offset is accepted only if `local` is given. That function converts a local time, in seconds since 1970, to Unix seconds.

    Fractions of a millisecond are rounded up. Raise `ValueError` for invalid text, with a message such as "is not a timestamp…".
    """
    match = _TIMESTAMP.fullmatch(text.strip())
    if match is None:
        raise ValueError("is not a timestamp; write it like 2026-11-05T03:34:12Z")
    time, offset = re.sub(r"^(?=\d:)", "0", match["time"] or "00"), match["offset"] or "Z"
    try:
        instant = datetime.fromisoformat(f"{match['date'].upper()}T{time}{offset}")
    except ValueError as error:
        raise ValueError(f"does not exist: {error}") from None
    total_s, fraction = divmod(instant - _EPOCH.replace(tzinfo=UTC), timedelta(seconds=1))
    if not match["offset"] and not match["utc"]:
        if local is None:
            raise ValueError(_NO_OFFSET if match["time"] else f"has no time and no UTC offset; write it like {instant.date()}T00:00:00Z")
        total_s = local(total_s)
    ms = total_s * 1000 - fraction // -timedelta(milliseconds=1)
    if ms > INSTANT_MS_MAX:
        raise ValueError("is outside the years 1970 to 9999")
    return ms


def to_rfc_3339(text: str) -> str:
    """Convert a timestamp in any form that `parse_timestamp` accepts to RFC 3339, which the API requires."""
    at_ms = parse_timestamp(text)
    if at_ms < 0:
        raise ValueError("is outside the years 1970 to 9999")
    return text if _INSTANT.fullmatch(text) else format_instant(at_ms)


def _why_not_rfc_3339(text: str) -> str:
    match = _TIMESTAMP.fullmatch(text)
    if match is None or not match["time"]:
        return "is not an RFC 3339 timestamp; write it like 2026-11-05T03:34:12Z"
    missing = [] if match["second"] else ["the seconds"]
    if not match["offset"] and not match["utc"]:
        missing.append("a UTC offset")
    elif match["offset"] and ":" not in match["offset"]:
        missing.append("the colon in its offset" if len(match["offset"]) > len("+01") else "the minutes of its offset")
    try:
        instead = to_rfc_3339(text)
    except ValueError:
        instead = "it like 2026-11-05T03:34:12Z"
    return f"is not an RFC 3339 timestamp{': it lacks ' if missing else ''}{' and '.join(missing)}; write {instead}"


def format_instant(ms: int) -> str:
    """Format Unix milliseconds as RFC 3339 in UTC. The fraction of a second is omitted if it is zero.

    The text of recently used seconds is cached, so a call within such a second takes 0.2 us.
    """
    return _second_text(ms // 1000) + _MILLISECONDS[ms % 1000]


def instant_bytes(ms: int) -> bytes:
    return format_instant(ms).encode()


@lru_cache(maxsize=8_192)
def _second_text(second: int) -> str:
    return (_EPOCH + timedelta(seconds=min(second, INSTANT_MS_MAX // 1000))).isoformat()


def to_ms(seconds: float) -> int:
    """Convert a non-negative duration to milliseconds, rounding up.

    A tiny excess over a whole millisecond is taken for floating-point error and ignored, so 0.1 + 0.2 gives 300 and not 301. The tolerance
    is a millionth of a millisecond or two units in the float's last place, whichever is larger.
    """
    exact = seconds * 1000
    return math.ceil(exact - max(1e-6, exact * 2.0**-51))


def to_seconds(ms: int) -> int | float:
    """Convert milliseconds to seconds, returning an `int` if the result is whole."""
    return ms // 1000 if ms % 1000 == 0 else ms / 1000
