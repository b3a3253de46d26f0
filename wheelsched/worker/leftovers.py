"""Keeps count of code that is still running although its attempt has ended."""

from __future__ import annotations

from wheelsched.worker.scope import Scope


class Leftovers:
    """The scopes of abandoned handlers, and of finished handlers that have left a thread or a program behind."""

    def __init__(self) -> None:
        self._abandoned: list[Scope] = []
        self._ended_at_s: dict[Scope, float] = {}

    def add(self, scope: Scope, now_s: float, *, abandoned: bool) -> None:
        scope.close()
        if abandoned:
            self._abandoned.append(scope)
        elif scope.outlives_attempt():
            self._ended_at_s[scope] = now_s

    def prune(self) -> None:
        self._abandoned = [scope for scope in self._abandoned if scope.is_active()]
        self._ended_at_s = {scope: ended_at_s for scope, ended_at_s in self._ended_at_s.items() if scope.outlives_attempt()}

    def count_stuck(self, ended_before_s: float) -> int:
        """Count the abandoned handlers, and those that finished before `ended_before_s` but still hold a thread of `asyncio.to_thread`.

        The second kind comes from a handler's own timeout around a blocking call. Enough of them would leave no thread for other jobs.
        """
        holding = sum(ended_at_s < ended_before_s and scope.holds_default_executor() for scope, ended_at_s in self._ended_at_s.items())
        return len(self._abandoned) + holding

    def terminate_programs(self) -> None:
        for scope in self._ended_at_s:
            scope.terminate_leftovers()

    def has_abandoned(self) -> bool:
        return any(scope.is_active() for scope in self._abandoned)

    def blocks_exit(self) -> bool:
        return any(scope.blocks_exit() for scope in self._ended_at_s)
