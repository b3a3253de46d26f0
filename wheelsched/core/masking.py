"""Keeps credentials away from error trackers, which send the `repr` of every local variable in a traceback."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class MaskedText(str):
    """A string whose `repr` hides it. Any string that is derived from it is an ordinary one."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<masked>"


class MaskedBytes(bytes):
    """Bytes whose `repr` hides them."""

    def __repr__(self) -> str:
        return "<masked>"


def masked_url(url: str) -> str:
    """Return `url`, masked if it may include a password."""
    return MaskedText(str.__str__(url)) if isinstance(url, str) and "@" in url else url


def drop_tracebacks(error: BaseException, earlier: BaseException | None) -> None:
    """Remove the frames that `error` and its causes have passed so far. Other libraries keep unmasked copies of a credential in theirs.

    `earlier` is the exception that the caller was already handling, which is left as it is.
    """
    pending: list[BaseException | None] = [error]
    seen = {id(earlier)}
    while pending:
        if (each := pending.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            each.with_traceback(None)
            pending += (each.__cause__, each.__context__)


def hides_frames(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that handles unmasked credentials, so that a traceback ends where it was called."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        earlier = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs
            drop_tracebacks(error, earlier)
            raise

    return call
