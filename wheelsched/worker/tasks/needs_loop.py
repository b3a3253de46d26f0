"""Makes an async method raise when synchronous code calls it. It would otherwise do nothing, and its caller would succeed."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from types import MethodType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


class _LoopMethod:
    """Has its function's attributes, by which frameworks and `unittest.mock` still recognise a coroutine function."""

    def __init__(self, method: Any, blocking_name: str) -> None:
        functools.update_wrapper(self, method, (*functools.WRAPPER_ASSIGNMENTS, "__code__", "__defaults__", "__kwdefaults__"))
        self._method, self._blocking_name = method, blocking_name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._method if instance is None else MethodType(self, instance)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            problem = f"{self._method.__name__} is async, and no event loop is running in this thread"
            raise RuntimeError(f"{problem}; call {self._blocking_name} instead") from None
        return self._method(*args, **kwargs)


def needs_loop(blocking_name: str) -> Callable[[F], F]:
    """Return a decorator for an async method whose form for synchronous code is called `blocking_name`."""

    def decorate(method: F) -> F:
        return cast(F, _LoopMethod(method, blocking_name))

    return decorate
