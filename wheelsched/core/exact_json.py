"""Read and write JSON without changing any number.

A payload may hold `1.10`, `1e400` or 5,000 digits. As a Python `float` or `int`, these would be reformatted, become `Infinity` (which is
not JSON) or fail to parse, and one such payload would break a whole listing. They become `Decimal`s instead, which keep all digits.
"""

from __future__ import annotations

import json
import re
import uuid
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NoReturn

# Python may refuse to parse longer integers (`sys.get_int_max_str_digits`).
_INT_DIGITS_MAX: Final = 640
# While encoding, a `Decimal` is written as a string with this prefix, and unquoted afterwards. It is random, so no payload contains it.
_MARK: Final = uuid.uuid4().hex
_MARKED: Final = re.compile(f'"{_MARK}(.*?)"')


def read(text: str | bytes) -> Any:
    """Parse JSON, using `Decimal` for any number that a `float` or `int` would change. Raise `ValueError` for invalid JSON or `NaN`."""
    try:
        return json.loads(text, **HOOKS)
    except RecursionError:
        raise ValueError("nested too deeply") from None


def write(value: Any, *, indent: int | None = None, ascii_only: bool = False, allow_nan: bool = True) -> str:
    return _MARKED.sub(r"\1", json.dumps(value, ensure_ascii=ascii_only, indent=indent, allow_nan=allow_nan, default=_marked))


def encode(value: Any) -> bytes:
    """Encode a value as a request body. Lone surrogates are escaped, which makes them valid in both JSON and UTF-8."""
    return write(value).encode("utf-8", "backslashreplace")


def _float(text: str) -> float | Decimal:
    number = float(text)
    try:
        return number if repr(number) == text else Decimal(text)
    except InvalidOperation:
        raise ValueError(f"the exponent of {text[:40]} is too large") from None


def _int(text: str) -> int | Decimal:
    return int(text) if len(text) <= _INT_DIGITS_MAX else Decimal(text)


def _refuse(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a JSON value")


HOOKS: Final[dict[str, Any]] = {"parse_float": _float, "parse_int": _int, "parse_constant": _refuse}


def _marked(number: object) -> str:
    if not isinstance(number, Decimal):
        raise TypeError(f"{number!r} is not valid JSON")
    return f"{_MARK}{number}"
