"""Turn the asynchronous client's methods into blocking ones with the same signatures and docstrings."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from wheelsched.client.blocking_transport import finished

N = TypeVar("N", covariant=True)
M = TypeVar("M")
P = ParamSpec("P")
T = TypeVar("T")


class Blocking(Generic[N]):
    """A blocking view of an object whose methods are coroutines."""

    def __init__(self, noun: N) -> None:
        self._noun = noun


def blocking(method: Callable[Concatenate[M, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Blocking[M], P], T]:
    @functools.wraps(method)
    def call(self: Blocking[M], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finished(method(self._noun, *args, **kwargs))

    return call


def blocking_iterator(method: Callable[Concatenate[M, P], AsyncIterator[T]]) -> Callable[Concatenate[Blocking[M], P], Iterator[T]]:
    async def following(items: AsyncIterator[T]) -> T:
        return await anext(items)

    @functools.wraps(method)
    def call(self: Blocking[M], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items = method(self._noun, *args, **kwargs)
        while True:
            try:
                item = finished(following(items))
            except StopAsyncIteration:
                return
            yield item

    return call
