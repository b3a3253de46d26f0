"""JSON that loses nothing, and instants: what goes into a request and comes out of an answer."""

from __future__ import annotations

import json
import math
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

# Of one value; a batch puts three levels around it.
_DEPTH_MAX: Final = DEPTH_MAX - 3
_ENCODER: Final = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":"), default=json_default)
_SCALARS: Final[frozenset[type]] = frozenset({str, int, bool, type(None)})
_SCALARS_AND_RAW: Final = _SCALARS | {msgspec.Raw}
_encode_unchecked: Final = msgspec.json.Encoder().encode


def encode_json(value: Any) -> bytes:
    """`value` as JSON bytes; `bytes`, and the `payload_raw` of a job, are taken as JSON text and come back unchanged.

    Raises ValueError for NaN, Infinity, a circular or too deeply nested value (the server would refuse all that travels with it) and
    for bytes that are not one JSON value, TypeError for a type that has no encoding in `values.py`.
    """
    try:
        if _are_plain((value,), _DEPTH_MAX):
            return _encode_unchecked(value)
    except (ValueError, RecursionError):  # half a surrogate pair, or an integer of too many digits
        pass
    try:
        if isinstance(value, bytes | bytearray | memoryview | msgspec.Raw):
            raw = _checked(bytes(value))
        else:
            # Half a surrogate pair, which a payload may have brought, has no UTF-8; what Python writes in its place is JSON's escape.
            raw = _dumps(value).encode("utf-8", "backslashreplace")
    except RecursionError:
        raw = None
    if raw is None or is_deeper(raw, _DEPTH_MAX):
        raise ValueError(f"the value is nested too deeply; the limit is {_DEPTH_MAX} levels")
    return raw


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
    """A JSON object; members that are `msgspec.Raw` stand in it as they are, and durations in seconds. Raises as `encode_json` does."""
    if type(members) is dict and (encoded := encode_plain_object(members, _SCALARS_AND_RAW)) is not None:
        return encoded
    members = in_seconds(members)
    plain = encode_json({name: value for name, value in members.items() if not isinstance(value, msgspec.Raw)})
    raws = [encode_json(name) + b":" + bytes(value) for name, value in members.items() if isinstance(value, msgspec.Raw)]
    if not raws:
        return plain
    return (plain[:-1] + b"," if len(plain) > 2 else b"{") + b",".join(raws) + b"}"


def _checked(raw: bytes) -> bytes:
    # A fragment goes into an envelope: `1, "queue": "other"` would change what stands around it.
    try:
        raw.decode()
        decode(raw, msgspec.Raw)
    except msgspec.DecodeError as error:
        raise ValueError(f"the bytes are not a single valid JSON value: {error}") from None
    return raw


def decode(body: bytes, kind: type[T]) -> T:
    """`body` as a `kind`, its `Raw` members byte for byte, also where half a surrogate pair stands in them. Raises as msgspec does."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        return decode_with_halves(msgspec.json.Decoder(kind).decode, body)


def decode_json(raw: bytes | msgspec.Raw) -> Any:
    """The value of JSON bytes: integers exact, a number beyond a float's range or the digits of an `int` as `decimal.Decimal`."""
    try:
        return msgspec.json.decode(raw)
    except (ValueError, msgspec.DecodeError):  # a ValueError only in later versions of msgspec
        # Numbers like 1e400 and lone surrogates are JSON, but not to msgspec; and Python reads no integer of 5,000 digits.
        return json.loads(bytes(raw), parse_float=_exact_float, parse_int=_exact_int)


def _exact_float(text: str) -> float | Decimal:
    number = float(text)
    return number if math.isfinite(number) else Decimal(text)


def _exact_int(text: str) -> int | Decimal:
    try:
        return int(text)
    except ValueError:
        return Decimal(text)


def format_instant(at: datetime | str) -> str:
    """RFC 3339 in UTC, rounded up to the millisecond so that nothing is early; a string is passed on for the server to judge.

    Raises ValueError for a datetime without a time zone: whose midnight it is cannot be guessed.
    """
    if isinstance(at, str):
        return at
    if at.tzinfo is None or at.utcoffset() is None:
        raise ValueError(f"{at.isoformat()} has no time zone; use datetime(..., tzinfo=timezone.utc) or a ZoneInfo")
    since = at - _EPOCH
    return instants.format_instant((since.days * 86_400 + since.seconds) * 1000 - -since.microseconds // 1000)


def path_segment(text: str) -> str:
    """`text` as one segment of a path, everything that has a meaning there escaped.

    Raises ValueError for "", "." and "..", which no escape protects (RFC 3986, 5.2.4: they change the path they stand in).
    """
    if text in ("", ".", ".."):
        raise ValueError(f"{text!r} cannot be a name or an id")
    # Half a surrogate pair is no name, and for the server to say so.
    return quote(text, safe="", errors="backslashreplace")


def header_value(name: str, text: str, *, length_max: int) -> str:
    """`text`, if it is 1 to `length_max` visible ASCII characters; raises ValueError naming the one that is not."""
    if not 1 <= len(text) <= length_max:
        raise ValueError(f"{name} has {len(text)} characters; 1 to {length_max} are allowed")
    for position, letter in enumerate(text):
        if not "!" <= letter <= "~":
            raise ValueError(f"{name} has {letter!r} at position {position}; only visible ASCII characters are allowed")
    return text
