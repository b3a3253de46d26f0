"""Encodes and decodes the parts of requests and responses: JSON without loss of precision, timestamps, path segments and headers."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final, TypeVar
from urllib.parse import quote

import msgspec

from wheelsched.client.durations import in_seconds
from wheelsched.client.values import json_default, to_plain
from wheelsched.core import instants
from wheelsched.core.json_depth import is_deeper
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.limits import DEPTH_MAX

T = TypeVar("T")

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

# The nesting limit for one value. A batch request adds three levels around it.
_DEPTH_MAX: Final = DEPTH_MAX - 3
_ENCODER: Final = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":"), default=json_default)
_SCALARS: Final[frozenset[type]] = frozenset({str, int, bool, type(None)})
_SCALARS_AND_RAW: Final = _SCALARS | {msgspec.Raw}
_encode_unchecked: Final = msgspec.json.Encoder().encode
_match_visible: Final = re.compile("[!-~]*").match


def encode_json(value: Any) -> bytes:
    """Encode `value` as JSON. Bytes, such as a job's `payload_raw`, are treated as JSON text and returned unchanged.

    Raise ValueError for NaN, infinity, bytes that are not one JSON value, and a circular or too deeply nested value, for which the server
    would reject the whole batch. Raise TypeError for a type that has no encoding in `values.py`.
    """
    try:
        if _are_plain((value,), _DEPTH_MAX):
            return _encode_unchecked(value)
    except (ValueError, RecursionError):  # The value has a lone surrogate, or an integer with too many digits.
        pass
    try:
        if isinstance(value, bytes | bytearray | memoryview | msgspec.Raw):
            raw = _checked(bytes(value))
        else:
            # A lone surrogate cannot be encoded in UTF-8. Python's backslash escape for it is also a valid JSON escape.
            raw = _dumps(value).encode("utf-8", "backslashreplace")
    except RecursionError:
        raw = None
    if raw is None or is_deeper(raw, _DEPTH_MAX):
        raise ValueError(f"the value is nested too deeply; the limit is {_DEPTH_MAX} levels")
    return raw


def is_plain(value: Any) -> bool:
    """Return True if `value` is certain to have only JSON's own types and tuples, and only strings as keys."""
    try:
        return _are_plain((value,), _DEPTH_MAX, _SCALARS_AND_RAW)
    except RecursionError:
        return False


def _are_plain(values: Iterable[Any], levels: int, scalars: frozenset[type] = _SCALARS) -> bool:
    """Return whether msgspec writes `values` exactly as the much slower standard library does, and they nest at most `levels` deep.

    msgspec turns NaN into null, accepts sets and bytes, and writes exponents differently. Even the last matters, because the server
    compares numbers as written when an idempotency key is repeated.
    """
    for value in values:
        kind = type(value)
        if kind in scalars:
            continue
        if kind is float:
            if not 1e-4 <= abs(value) < 1e16 and value != 0.0:
                return False
        elif kind is dict:
            for name in value:
                if type(name) is not str:
                    return False
            if not levels or not _are_plain(value.values(), levels - 1):
                return False
        elif (kind is not list and kind is not tuple) or not levels or not _are_plain(value, levels - 1):
            return False
    return True


def _dumps(value: Any) -> str:
    try:
        return _ENCODER.encode(value)
    except TypeError as error:
        if not str(error).startswith("keys must be"):
            raise
    # The standard library has no hook for dictionary keys, such as UUIDs and dates.
    return _ENCODER.encode(to_plain(value))


def encode_plain_object(members: dict[str, Any], scalars: frozenset[type] = _SCALARS) -> bytes | None:
    """Encode a JSON object with string keys in one pass. Return None if a value needs the conversions or checks of `encode_json`."""
    try:
        return _encode_unchecked(members) if _are_plain(members.values(), _DEPTH_MAX - 1, scalars) else None
    except (ValueError, RecursionError):
        return None


def encode_object(members: Mapping[str, Any]) -> bytes:
    """Encode a JSON object, copying `msgspec.Raw` members unchanged and writing durations in seconds. Errors are as for `encode_json`."""
    if type(members) is dict and (encoded := encode_plain_object(members, _SCALARS_AND_RAW)) is not None:
        return encoded
    members = in_seconds(members)
    plain = encode_json({name: value for name, value in members.items() if not isinstance(value, msgspec.Raw)})
    raws = [encode_json(name) + b":" + bytes(value) for name, value in members.items() if isinstance(value, msgspec.Raw)]
    if not raws:
        return plain
    return (plain[:-1] + b"," if len(plain) > 2 else b"{") + b",".join(raws) + b"}"


def _checked(raw: bytes) -> bytes:
    # These bytes are inserted into a request, so a fragment such as `1, "queue": "other"` would change its other fields.
    try:
        raw.decode()
        decode(raw, msgspec.Raw)
    except msgspec.DecodeError as error:
        raise ValueError(f"the bytes are not a single valid JSON value: {error}") from None
    return raw


def decode(body: bytes, kind: type[T]) -> T:
    """Decode `body` as `kind`, keeping `Raw` members byte for byte even if they have lone surrogates. Errors are msgspec's."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        return decode_with_halves(msgspec.json.Decoder(kind).decode, body)


def decode_json(raw: bytes | msgspec.Raw) -> Any:
    """Decode JSON with exact integers. A number that is too large for a `float` or too long for an `int` becomes a `Decimal`."""
    try:
        return msgspec.json.decode(raw)
    except (ValueError, msgspec.DecodeError):  # DecodeError is a ValueError only in later versions of msgspec.
        # msgspec rejects some valid JSON, such as 1e400 and lone surrogates, and Python rejects an integer of 5,000 digits.
        return json.loads(bytes(raw), parse_float=_exact_float, parse_int=_exact_int)


def _exact_float(text: str) -> float | Decimal:
    number = float(text)
    return number if math.isfinite(number) else Decimal(text)


def _exact_int(text: str) -> int | Decimal:
    try:
        return int(text)
    except ValueError:
        return Decimal(text)


def wrong_argument(error: Exception, rule: str, value: object, remedy: str) -> Exception:
    """Return a replacement for an `error` that a wrong argument has caused. It has the same type, which callers may be catching.

    The message shows only the type of `value`, which may hold a secret.
    """
    return type(error)(f"{rule}, not {type(value).__name__}; {remedy}")


def format_instant(at: datetime | str) -> str:
    """Format a time as RFC 3339 in UTC, rounded up to the millisecond so that no job runs early.

    A string is returned unchanged, for the server to validate. Raise ValueError for a datetime without a time zone.
    """
    if isinstance(at, str):
        return at
    try:
        is_naive = at.tzinfo is None or at.utcoffset() is None
    except AttributeError as error:
        raise wrong_argument(error, "a time such as run_at must be a datetime or a string", at, "to delay a job, use delay_s") from None
    if is_naive:
        raise ValueError(f"{at.isoformat()} has no time zone; use datetime(..., tzinfo=timezone.utc) or a ZoneInfo")
    since = at - _EPOCH
    return instants.format_instant((since.days * 86_400 + since.seconds) * 1000 - -since.microseconds // 1000)


def path_segment(text: str) -> str:
    """Escape `text` for use as one segment of a URL's path.

    Raise ValueError for "", "." and "..", which change the path even when they are escaped (RFC 3986, section 5.2.4).
    """
    if text in ("", ".", ".."):
        raise ValueError(f"{text!r} cannot be a name or an id")
    # A lone surrogate is escaped too, so that the server can reject the name with its usual error.
    try:
        return quote(text, safe="", errors="backslashreplace")
    except TypeError as error:
        raise wrong_argument(error, "a name or an id must be a string", text, "for a job, pass job.job_id") from None


def header_value(name: str, text: str, *, length_max: int) -> str:
    """Return `text` if it has 1 to `length_max` visible ASCII characters. Otherwise raise a ValueError that says what is wrong."""
    try:
        length = len(text)
    except TypeError as error:
        raise wrong_argument(error, f"{name} must be a string", text, "convert it with str()") from None
    if not 1 <= length <= length_max:
        raise ValueError(f"{name} has {length} characters; 1 to {length_max} are allowed")
    if (visible := _match_visible(text)) and (position := visible.end()) < len(text):
        raise ValueError(f"{name} has {text[position]!r} at position {position}; only visible ASCII characters are allowed")
    return text
