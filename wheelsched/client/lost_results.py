"""How a job says that it has succeeded with a result that could not be stored, and the error that its readers get."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

RESULT_REFUSED: Final = "ResultRefused"


class ResultUnavailable(LookupError):
    """A job succeeded, but its result was not stored, was not downloaded or does not match the expected type."""


def lost_result_reason(error: Any) -> str | None:
    """Return why a job that succeeded with this `error` has no result, or None if the error does not say so."""
    return str(error.get("message")) if isinstance(error, Mapping) and error.get("type") == RESULT_REFUSED else None
