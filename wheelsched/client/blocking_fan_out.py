"""The blocking form of `FanOut`, the block that creates a parent and its children."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self

from wheelsched.client.blocking_methods import Blocking
from wheelsched.client.blocking_transport import finished
from wheelsched.client.fan_out import FanOut
from wheelsched.client.job_options import NewJob
from wheelsched.client.jobs import Jobs
from wheelsched.client.types import Job

P = ParamSpec("P")


class BlockingFanOut(Blocking[FanOut]):
    """A `FanOut` for synchronous code, for use in `with`."""

    @property
    def job(self) -> Job:
        """The parent as it was created or, after the block, as it was closed."""
        return self._noun.job

    @property
    def job_id(self) -> str:
        """The parent's id. Any job that is created with it as its `parent` becomes a child."""
        return self._noun.job_id

    def __enter__(self) -> Self:
        finished(self._noun.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        finished(self._noun.__aexit__(kind, error, trace))

    def add(self, child: NewJob) -> Job:
        """Create one `child` and return it, like `FanOut.add`."""
        return finished(self._noun.add(child))

    def add_many(self, children: Iterable[NewJob | Mapping[str, Any]]) -> int:
        """Create any number of `children` and return how many, like `FanOut.add_many`."""
        return finished(self._noun.add_many(children))


def blocking_fan_out(method: Callable[Concatenate[Jobs, P], FanOut]) -> Callable[Concatenate[Blocking[Jobs], P], BlockingFanOut]:
    @functools.wraps(method)
    def call(self: Blocking[Jobs], /, *args: P.args, **kwargs: P.kwargs) -> BlockingFanOut:
        return BlockingFanOut(method(self._noun, *args, **kwargs))

    return call
