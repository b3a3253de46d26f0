"""Finds a stored occurrence again under other time zone data, if the schedule has no local times (`Course.local`).

It has none if it was last advanced on format 7, or if its expression follows elapsed time, so that one local time can have two runs. The
match is then made by distance. It is right if the expression's times are more than twice as far apart as the two versions' offsets.
"""

from __future__ import annotations

from typing import Final

from wheelsched.cron import ScheduleTiming

# From this distance on, a daily run could be mistaken for that of another day.
SHIFT_MS_MAX: Final = 12 * 3_600_000


def nearest_occurrence_ms(timing: ScheduleTiming, at_ms: int) -> int:
    """Return the occurrence that is nearest to `at_ms`, or the later of two. Return -1 if there is none within `SHIFT_MS_MAX`."""
    around = (timing.next_after(at_ms - 1), timing.last_before(at_ms))
    near = [each for each in around if each != -1 and abs(each - at_ms) < SHIFT_MS_MAX]
    return min(near, key=lambda each: abs(each - at_ms), default=-1)


def shifted_pending_ms(timing: ScheduleTiming, decided_ms: int, pending_ms: int) -> int:
    """Return the time in `timing` of the pending occurrence that other data put at `pending_ms`.

    The other data had nothing to run between `decided_ms` and `pending_ms`. Whatever `timing` has there has therefore moved in from the
    nearer end: it is either decided already or still to come.

    Return `pending_ms` if the occurrence has moved outside the schedule's bounds, or to before the schedule was created or resumed.
    """
    first_ms = timing.next_after(max((decided_ms + pending_ms) // 2, pending_ms - SHIFT_MS_MAX))
    if 0 <= first_ms <= pending_ms:
        return first_ms
    nearest_ms = nearest_occurrence_ms(timing, pending_ms)
    return nearest_ms if nearest_ms > decided_ms else pending_ms
