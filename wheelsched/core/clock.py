"""Protocols for time and randomness. `node/` passes implementations to constructors, so tests can substitute deterministic ones."""

from __future__ import annotations

from typing import Protocol


class Clock(Protocol):
    """A source of time. Wall time decides what is due and is recorded in commands. Monotonic time measures leases and waits."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds. It may jump in either direction."""
        ...

    def mono_ms(self) -> int:
        """Return milliseconds since an arbitrary start. The value never decreases, and includes system suspend if the OS supports that."""
        ...

    async def sleep_until(self, mono_ms: int) -> None:
        """Wait until `mono_ms()` reaches the given value. Return immediately if it already has."""
        ...


class Rng(Protocol):
    """A source of random numbers. `random.Random` implements it."""

    def getrandbits(self, k: int, /) -> int: ...

    def random(self) -> float: ...
