"""Read and write JSON with every number as it was written.

A payload may hold `1.10`, `1e400` or 5,000 digits. As a float or an `int` of Python these would come out changed, as `Infinity`, which is
no JSON, or not at all, and one such payload would hide a whole listing. They become `Decimal`s, which keep all digits.
"""

from __future__ import annotations

import json
import re
import uuid
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NoReturn

# Python refuses to read longer ones as `int` (`sys.get_int_max_str_digits`).
_INT_DIGITS_MAX: Final = 640
# In quotes around a number while the text is made: no payload can have it.
_MARK: Final = uuid.uuid4().hex
_MARKED: Final = re.compile(f'"{_MARK}(.*?)"')


def read(text: str | bytes) -> Any:
    """The value of a JSON text. Raises ValueError for what is none, `NaN` included."""
    try:
        return json.loads(text, **HOOKS)
    except RecursionError:
        raise ValueError("nested too deeply") from None


def write(value: Any, *, indent: int | None = None, ascii_only: bool = False, allow_nan: bool = True) -> str:
    return _MARKED.sub(r"\1", json.dumps(value, ensure_ascii=ascii_only, indent=indent, allow_nan=allow_nan, default=_marked))


def encode(value: Any) -> bytes:
    """As the body of a request. Half a surrogate pair is JSON and not UTF-8: escaped, it is both."""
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
