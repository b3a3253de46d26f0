"""How many runs of one definition may be leased at once. Runs beyond that are put aside when a claim comes to them, and come back
one by one as leases end: a full cap is looked at once for each run that waits behind it, not again and again."""

from __future__ import annotations

from collections.abc import Callable

from wheelsched.dispatch.parked import Parked, Place
from wheelsched.dispatch.queues import QueueMemory
from wheelsched.model.rows import JobState

Name = tuple[str, str]  # (tenant, schedule)


class _Cap:
    """One definition with a limit."""

    __slots__ = ("limit", "parked", "reserved")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.reserved = 0  # let through, claim not yet applied
        self.parked = Parked()


class Caps:
    """`read_limit(tenant, schedule)` gives the definition's `max_concurrency`, -1 for none or where it was deleted; `count_runs(tenant,
    schedule)` how many of its runs are leased, None while that is not known: then none is let through.

    Runs are counted with and without a limit, for one that is set later binds those that wait already. What is kept follows the runs that
    are leased or put aside, not the schedules there are."""

    def __init__(self, read_limit: Callable[[str, str], int], count_runs: Callable[[str, str], int | None]) -> None:
        self.read_limit = read_limit
        self._count_runs = count_runs
        self._caps: dict[Name, _Cap] = {}

    def __len__(self) -> int:
        """Schedules of which something is kept."""
        return len(self._caps)

    def on_lease_end(self, state: JobState) -> list[QueueMemory]:
        """A run is leased no more: the queues that have runs ready again."""
        assert state.run is not None
        return self._unpark((state.tenant, state.run.schedule))

    def end_group(self, is_of_group: Callable[[str, str], bool]) -> None:
        """A group is led no more; all runs of a schedule are in the schedule's group."""
        for name in [name for name in self._caps if is_of_group(*name)]:
            self._caps[name].parked.clear()
            self._forget_idle(name)

    def on_definition(self, tenant: str, schedule: str) -> list[QueueMemory]:
        """The definition changed, and its limit perhaps."""
        cap = self._caps.get((tenant, schedule))
        if cap is None:
            return []
        cap.limit = self.read_limit(tenant, schedule)
        return self._unpark((tenant, schedule))

    def reserve(self, tenant: str, schedule: str) -> bool:
        """Let a run through to its claim; False where the cap is full. Each True ends with `unreserve`."""
        name = (tenant, schedule)
        cap = self._caps.get(name)
        if cap is None:
            cap = self._caps[name] = _Cap(self.read_limit(tenant, schedule))
        if self._room(name, cap) <= 0:
            return False
        cap.reserved += 1
        return True

    def unreserve(self, tenant: str, schedule: str) -> list[QueueMemory]:
        """The claim is applied, or came to nothing: the queues that have runs ready again."""
        name = (tenant, schedule)
        self._caps[name].reserved -= 1
        return self._unpark(name)

    def park(self, tenant: str, schedule: str, place: Place, record: bytes) -> None:
        self._caps[tenant, schedule].parked.add(place, record)

    def has_parked(self, state: JobState) -> bool:
        """Whether runs of the same schedule are put aside, this one perhaps among them."""
        cap = None if state.run is None else self._caps.get((state.tenant, state.run.schedule))
        return cap is not None and bool(cap.parked)

    def forget_parked(self) -> None:
        """The ready queues are made anew."""
        for name, cap in list(self._caps.items()):
            cap.parked.clear()
            self._forget_idle(name)

    def unpark_all(self) -> list[QueueMemory]:
        """Let runs back wherever there is room: the queues that have some ready again. O(definitions whose runs were met)."""
        return [queue for name, cap in list(self._caps.items()) if cap.parked for queue in self._unpark(name)]

    def _room(self, name: Name, cap: _Cap) -> int:
        if cap.limit < 0:
            return 1 << 30
        running = self._count_runs(*name)
        return 0 if running is None else cap.limit - running - cap.reserved

    def _unpark(self, name: Name) -> list[QueueMemory]:
        cap = self._caps.get(name)
        if cap is None:
            return []
        room = self._room(name, cap) if cap.parked else 0
        # A run that is let back reserves nothing, and its queue may have no worker. So every place gets as many runs as there is room for,
        # and those that are claimed too late are put aside again.
        places = list(cap.parked) if room > 0 else []
        for place in places:
            cap.parked.let_back(place, room)
        queues = [place.queue for place in places]
        self._forget_idle(name)
        return queues

    def _forget_idle(self, name: Name) -> None:
        cap = self._caps[name]
        if not cap.parked and not cap.reserved and self._count_runs(*name) == 0:
            del self._caps[name]
