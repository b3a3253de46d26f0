"""An index of the schedule occurrences that have timers, by the second in which they are due. It shows where they crowd together."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import NamedTuple

from wheelsched.model.rows import JobState
from wheelsched.model.states import TimingLane


class OccurrenceBucketKey(NamedTuple):
    """Identifies the schedule occurrences of one group that are due in the same second, `due_s`.

    From `from_s` on, the leader may decide ahead of time whether to run or skip them. Both times are Unix seconds.
    """

    due_s: int
    from_s: int
    group: int


class UpcomingOccurrenceIndex:
    """An index of upcoming schedule occurrences, by the second in which they are due.

    `EarlyOccurrenceJobCreator` uses it to decide ahead of time whether to run or skip them. That may happen up to `lead_s` before an
    occurrence is due, but at most half of its schedule's period before. The second limit keeps a frequent schedule's next occurrence from
    being decided while its previous run is starting.
    """

    def __init__(self, lead_s: int) -> None:
        self._lead_s = lead_s
        self._job_ids: dict[int, dict[OccurrenceBucketKey, dict[int, bytes]]] = {}  # by `due_s`; the innermost keys are serial numbers
        self._seconds: dict[int, OccurrenceBucketKey] = {}  # by serial number

    def add(self, group: int, state: JobState) -> None:
        """Index the job of a schedule's next occurrence."""
        run = state.run
        assert run is not None
        lead_s = min(self._lead_s, (run.scheduled_for_ms - run.from_ms) // 2_000)
        if lead_s > 0 and state.lane == TimingLane.PRECISE:
            due_s = state.fire_at_ms // 1_000
            second = self._seconds[state.serial] = OccurrenceBucketKey(due_s, due_s - lead_s, group)
            self._job_ids.setdefault(due_s, {}).setdefault(second, {})[state.serial] = state.job_id

    def remove(self, serial: int) -> None:
        """Remove the occurrence whose job has this serial number, if it is indexed."""
        if (second := self._seconds.pop(serial, None)) is not None:
            parts = self._job_ids[second.due_s]
            del parts[second][serial]
            if not parts[second]:
                del parts[second]
            if not parts:
                del self._job_ids[second.due_s]

    def clear_group(self, group: int) -> None:
        for due_s, parts in list(self._job_ids.items()):
            for second in [second for second in parts if second.group == group]:
                for serial in parts.pop(second):
                    del self._seconds[serial]
            if not parts:
                del self._job_ids[due_s]

    def within_lead(self, now_ms: int) -> Counter[OccurrenceBucketKey]:
        """Count, by bucket, the occurrences that are not due yet but are close enough to decide now whether to run or skip them."""
        now_s = now_ms // 1_000
        near = [self._job_ids[due_s] for due_s in range(now_s + 1, now_s + self._lead_s + 1) if due_s in self._job_ids]
        return Counter({second: len(job_ids) for parts in near for second, job_ids in parts.items() if second.from_s <= now_s})

    def take(self, second: OccurrenceBucketKey, count: int) -> list[bytes]:
        """Remove up to `count` occurrences from the bucket `second`, and return their job ids."""
        taken = list(islice(self._job_ids.get(second.due_s, {}).get(second, {}).items(), count))
        for serial, _ in taken:
            self.remove(serial)
        return [job_id for _, job_id in taken]
