"""Lets an async method act as soon as it is called, although its body runs only once it is awaited."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from types import MethodType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


class _HookedMethod:
    """Has its function's attributes, by which frameworks and `unittest.mock` still recognise a coroutine function."""

    def __init__(self, method: Any, hook: Callable[[Any], None]) -> None:
        functools.update_wrapper(self, method, (*functools.WRAPPER_ASSIGNMENTS, "__code__", "__defaults__", "__kwdefaults__"))
        self._method, self._hook = method, hook

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._method if instance is None else MethodType(self, instance)

    def __call__(self, instance: object, /, *args: Any, **kwargs: Any) -> Any:
        self._hook(instance)
        return self._method(instance, *args, **kwargs)


def on_call(hook: Callable[[Any], None]) -> Callable[[F], F]:
    """Return a decorator for an async method, each call of which first passes the instance to `hook`."""

    def decorate(method: F) -> F:
        return cast(F, _HookedMethod(method, hook))

    return decorate


def needs_loop(blocking_name: str) -> Callable[[F], F]:
    """Return a decorator that makes an async method raise when synchronous code calls it, instead of silently doing nothing.

    `blocking_name` is the method's form for such code.
    """

    def decorate(method: F) -> F:
        def check(_instance: object) -> None:
            try:
                asyncio.get_running_loop()
            except RuntimeError:
                problem = f"{method.__name__} is async, and no event loop is running in this thread"
                raise RuntimeError(f"{problem}; call {blocking_name} instead") from None

        return on_call(check)(method)

    return decorate
